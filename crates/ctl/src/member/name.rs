//! Finds the member that an argument stands for, by ID or by name.

use etch_cli::Failure;
use etch_client::pb::Member;
use etch_gotext as go;

use crate::bad_args;

/// Help for the commands that take a member.
pub const HELP: &str = "The member is given by its ID or its name. It has a name once it has started for the first time.";

/// A hexadecimal argument up to this length may be a name instead of an ID, such as `db1` or a
/// container's host name.
const HEX_NAME_MAX: usize = 12;

/// Parses the argument as a member ID if it is hexadecimal and too long to be a name. No lookup in
/// the member list is needed then.
pub fn plain_id(word: &str) -> Option<u64> {
    go::parse_uint(word, 16).ok().filter(|_| word.len() > HEX_NAME_MAX)
}

/// The member with this ID, or else with this name.
pub fn find<'m>(word: &str, members: &'m [Member]) -> Result<Option<&'m Member>, Failure> {
    let id = go::parse_uint(word, 16).ok();
    if let Some(member) = members.iter().find(|member| Some(member.id) == id) {
        return Ok(Some(member));
    }
    let mut named = members.iter().filter(|member| !word.is_empty() && member.name == word);
    match (named.next(), named.next()) {
        (member, None) => Ok(member),
        _ => Err(bad_args(format!("several members are named {}: give the ID", go::quote(word)))
            .because(listing(members))),
    }
}

/// Resolves a name or ID to the member ID to send. An unknown ID is returned for the server to
/// refuse. For an unknown name, `text` converts the ID parser's error to etcdctl's message.
pub fn resolve(word: &str, members: &[Member], text: fn(String) -> String) -> Result<u64, Failure> {
    match find(word, members)? {
        Some(member) => Ok(member.id),
        None => go::parse_uint(word, 16)
            .map_err(|why| bad_args(text(why.into())).because(unknown(word, members))),
    }
}

/// Returns a message that no member is named `word`, with a list of the members.
pub fn unknown(word: &str, members: &[Member]) -> String {
    format!("no member is named {}; {}", go::quote(word), listing(members))
}

fn listing(members: &[Member]) -> String {
    let entry = |member: &Member| match member.name.as_str() {
        "" => format!("{:x} (never started, {})", member.id, member.peer_ur_ls.join(",")),
        name => format!("{name} ({:x})", member.id),
    };
    format!("the members are {}", members.iter().map(entry).collect::<Vec<_>>().join(", "))
}

/// The name of a member, or its ID while it has none.
pub fn label(member: &Member) -> String {
    if member.name.is_empty() {
        format!("{:x}", member.id)
    } else {
        go::escape_controls(&member.name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_wins_over_a_name_and_a_name_must_be_unique() {
        let members = [(1, "db1"), (2, "1"), (3, "twin"), (4, "twin"), (5, "")]
            .map(|(id, name)| Member { id, name: name.into(), ..Member::default() });
        let id = |word| resolve(word, &members, |why| why);
        assert_eq!(["db1", "1", "5", "db2"].map(id), [Ok(1), Ok(1), Ok(5), Ok(0xdb2)]);
        assert!(id("twin").is_err_and(|f| f.text.starts_with("several members")));
        for (word, why) in [
            ("", "invalid syntax"),
            ("+1", "invalid syntax"),
            ("m3", "invalid syntax"),
            ("10000000000000000", "value out of range"),
        ] {
            let failure = id(word).expect_err("no such member");
            assert_eq!(failure.text, format!("strconv.ParseUint: parsing \"{word}\": {why}"));
            assert!(failure.cause.contains("db1 (1), 1 (2)"), "{failure:?}");
        }
        assert_eq!(["ffffffffffffffff", "0123456789ab"].map(plain_id), [Some(u64::MAX), None]);
    }
}
