//! Prints the responses of the `auth`, `user` and `role` commands.

use std::io::Write as _;

use etch_cli::Failure;
use etch_client::{KeySpan, PermissionType, pb};
use etch_gotext::{escape_controls, escape_controls_in_key, quote};
use prost::{Message, Name};

use super::{Display, fields};

impl Display {
    /// Prints a response that has only a header. `simple` is the confirmation for the simple
    /// format.
    pub fn done<M: Message + Name>(
        &self,
        answer: &M,
        header: Option<&pb::ResponseHeader>,
        simple: &[u8],
    ) -> Result<(), Failure> {
        let as_fields = |out: &mut Vec<u8>| fields::header(out, header, self.hex);
        let lines: Vec<_> =
            simple.split(|byte| *byte == b'\n').map(escape_controls_in_key).collect();
        self.message(answer, |out| out.extend_from_slice(&lines.join(&b'\n')), as_fields)
    }

    /// Prints a role's permissions.
    pub fn role(&self, name: &str, answer: &pb::AuthRoleGetResponse) -> Result<(), Failure> {
        let as_fields = |out: &mut Vec<u8>| {
            fields::header(out, answer.header.as_ref(), self.hex);
            for perm in &answer.perm {
                let kind = perm.perm_type().as_str_name();
                let key = quote(&perm.key);
                let end = quote(&perm.range_end);
                let _ =
                    writeln!(out, "\"PermType\" :  {kind}\n\"Key\" : {key}\n\"RangeEnd\" : {end}");
            }
        };
        self.message(answer, |out| role_simple(name, answer, out), as_fields)
    }

    /// Prints the list of roles.
    pub fn roles(&self, answer: &pb::AuthRoleListResponse) -> Result<(), Failure> {
        let as_fields = |out: &mut Vec<u8>| {
            fields::header(out, answer.header.as_ref(), self.hex);
            let roles: String = answer.roles.iter().map(|r| format!(" {}", quote(r))).collect();
            let _ = writeln!(out, "\"Roles\" :{roles}");
        };
        self.message(answer, |out| names(&answer.roles, out), as_fields)
    }

    /// Prints the list of users.
    pub fn users(&self, answer: &pb::AuthUserListResponse) -> Result<(), Failure> {
        self.without_fields(answer, |out| names(&answer.users, out))
    }

    /// Prints a user's roles.
    pub fn user(&self, name: &str, answer: &pb::AuthUserGetResponse) -> Result<(), Failure> {
        self.without_fields(answer, |out| {
            let roles: String = answer.roles.iter().map(|role| format!(" {role}")).collect();
            let (name, roles) = (escape_controls(name), escape_controls(&roles));
            let _ = writeln!(out, "User: {name}\nRoles:{roles}");
        })
    }

    /// Prints whether authentication is enabled.
    pub fn auth_status(&self, answer: &pb::AuthStatusResponse) -> Result<(), Failure> {
        self.without_fields(answer, |out| {
            let enabled = answer.enabled;
            let revision = answer.auth_revision;
            let _ = writeln!(out, "Authentication Status: {enabled}\nAuthRevision: {revision}");
        })
    }
}

fn names(names: &[String], out: &mut Vec<u8>) {
    names.iter().for_each(|name| {
        let _ = writeln!(out, "{}", escape_controls(name));
    });
}

fn role_simple(name: &str, answer: &pb::AuthRoleGetResponse, out: &mut Vec<u8>) {
    let _ = writeln!(out, "Role {}", escape_controls(name));
    // The role `root` has access to all keys without any explicit permission.
    let is_root = name == "root" && answer.perm.is_empty();
    for (heading, kind) in [("Read", PermissionType::Read), ("Write", PermissionType::Write)] {
        let _ = writeln!(out, "KV {heading}:");
        if is_root {
            out.extend_from_slice(b"\t[, <open ended>\n");
        }
        for perm in &answer.perm {
            if perm.perm_type() == kind || perm.perm_type() == PermissionType::Readwrite {
                span(&perm.key, &perm.range_end, out);
            }
        }
    }
}

fn span(key: &[u8], end: &[u8], out: &mut Vec<u8>) {
    let mut text = if end.is_empty() { key.to_vec() } else { interval(key, end) };
    if !key.is_empty() && KeySpan::prefix(key.to_vec()).range_end == end {
        text.extend_from_slice(&[b" (prefix ", key, b")"].concat());
    }
    out.push(b'\t');
    out.extend_from_slice(&escape_controls_in_key(&text));
    out.push(b'\n');
}

/// Formats a key range as `[a, b)`, or as `[a, <open ended>` if it has no upper bound.
pub fn interval(key: &[u8], end: &[u8]) -> Vec<u8> {
    match end {
        b"\0" => [b"[", key, b", <open ended>"].concat(),
        _ => [b"[", key, b", ", end, b")"].concat(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use etch_api::pb::authpb::Permission;

    #[test]
    fn what_a_role_may_do_is_listed_twice() {
        let perm = |kind: PermissionType, key: &'static str, end: &'static str| Permission {
            perm_type: kind as i32,
            key: key.into(),
            range_end: end.into(),
        };
        let answer = pb::AuthRoleGetResponse {
            header: None,
            perm: vec![
                perm(PermissionType::Read, "a", ""),
                perm(PermissionType::Write, "b", "e"),
                perm(PermissionType::Readwrite, "p/", "p0"),
                perm(PermissionType::Readwrite, "z", "\0"),
            ],
        };
        let mut out = Vec::new();
        role_simple("r", &answer, &mut out);
        let want = "Role r\nKV Read:\n\ta\n\t[p/, p0) (prefix p/)\n\t[z, <open ended>\n\
                    KV Write:\n\t[b, e)\n\t[p/, p0) (prefix p/)\n\t[z, <open ended>\n";
        assert_eq!(String::from_utf8(out).expect("text"), want);
        let mut out = Vec::new();
        role_simple("root", &pb::AuthRoleGetResponse::default(), &mut out);
        let want = "Role root\nKV Read:\n\t[, <open ended>\nKV Write:\n\t[, <open ended>\n";
        assert_eq!(String::from_utf8(out).expect("text"), want);
    }
}
