//! Applies entries about users and roles: the permission check, the change, the response.

use std::sync::Arc;

use bytes::Bytes;
use etch_api::Error;
use etch_api::committed::{self, shown};
use etch_api::internal::RequestKind;
use etch_api::pb::authpb::{Permission, permission::Type};
use etch_api::pb::etcdserverpb as pb;
use prost::Message;

use super::manage::{Changed, Editor};
use super::{ROOT, View, Who};
use crate::apply::{Applying, Effect, Outcome, decode};

/// Whether an entry of this kind may change permissions.
pub(crate) fn changes_auth(kind: RequestKind) -> bool {
    use RequestKind as K;
    matches!(
        kind,
        K::AuthEnable
            | K::AuthDisable
            | K::AuthUserAdd
            | K::AuthUserDelete
            | K::AuthUserChangePassword
            | K::AuthUserGrantRole
            | K::AuthUserRevokeRole
            | K::AuthRoleAdd
            | K::AuthRoleDelete
            | K::AuthRoleGrantPermission
            | K::AuthRoleRevokePermission
    )
}

impl Applying<'_> {
    /// Applies an entry of the auth service.
    pub(crate) fn auth_entry(
        &mut self,
        kind: RequestKind,
        body: &Bytes,
        who: Who<'_>,
        index: u64,
        request_id: u64,
    ) -> Outcome {
        if changes_auth(kind) {
            self.auth.check_admin(who)?;
            self.change_auth(kind, body, request_id)?;
            return Ok((self.reply(Bytes::new()), Effect::None));
        }
        let body = match kind {
            RequestKind::AuthStatus => self.auth_status(),
            RequestKind::Authenticate => self.authenticate(&decode(body), index)?,
            RequestKind::AuthUserGet => user_get(&self.auth, who, &decode(body))?,
            RequestKind::AuthRoleGet => role_get(&self.auth, who, &decode(body))?,
            RequestKind::AuthUserList => {
                self.auth.check_admin(who)?;
                let users = self.auth.user_names().map(shown).collect();
                pb::AuthUserListResponse { header: None, users }.encode_to_vec()
            }
            RequestKind::AuthRoleList => {
                self.auth.check_admin(who)?;
                let roles = self.auth.role_names().map(shown).collect();
                pb::AuthRoleListResponse { header: None, roles }.encode_to_vec()
            }
            other => unreachable!("{other:?} is no entry of the auth service"),
        };
        Ok((self.reply(body.into()), Effect::None))
    }

    /// Applies a change to users, roles or permissions, and publishes the new view immediately. The
    /// keys of all earlier entries are already published.
    fn change_auth(
        &mut self,
        kind: RequestKind,
        body: &Bytes,
        request_id: u64,
    ) -> Result<(), Error> {
        let view = View::clone(&self.auth);
        let mut editor = Editor { view, batch: self.batch.pending_mut(), request_id };
        let mut ended_user = None;
        let changed = match kind {
            RequestKind::AuthEnable => editor.enable(),
            RequestKind::AuthDisable => editor.disable(),
            RequestKind::AuthUserAdd => editor.add_user(&decode(body)),
            RequestKind::AuthUserDelete => {
                let request: committed::AuthUserDeleteRequest = decode(body);
                let changed = editor.delete_user(&request);
                ended_user = Some(request.name);
                changed
            }
            RequestKind::AuthUserChangePassword => {
                let request: committed::AuthUserChangePasswordRequest = decode(body);
                let changed = editor.change_password(&request);
                ended_user = Some(request.name);
                changed
            }
            RequestKind::AuthUserGrantRole => editor.grant_role(&decode(body)),
            RequestKind::AuthUserRevokeRole => editor.revoke_role(&decode(body)),
            RequestKind::AuthRoleAdd => editor.add_role(&decode(body)),
            RequestKind::AuthRoleDelete => editor.delete_role(&decode(body)),
            RequestKind::AuthRoleGrantPermission => editor.grant_permission(&decode(body)),
            RequestKind::AuthRoleRevokePermission => editor.revoke_permission(&decode(body)),
            other => unreachable!("{other:?} changes nothing of auth"),
        };
        let view = editor.view;
        self.take_auth(changed, view, ended_user.as_deref())
    }

    fn take_auth(
        &mut self,
        changed: Changed,
        view: View,
        ended_user: Option<&[u8]>,
    ) -> Result<(), Error> {
        if !changed? {
            return Ok(());
        }
        self.auth = Arc::new(view);
        let auth = &self.tables.auth;
        // Old tokens are invalidated before the new view is published.
        auth.tokens.switch(self.auth.is_enabled());
        if let Some(user) = ended_user {
            auth.tokens.drop_users(|name| name.as_bytes() == user);
        }
        auth.publish(Arc::clone(&self.auth));
        Ok(())
    }

    fn auth_status(&self) -> Vec<u8> {
        let enabled = self.auth.is_enabled();
        let auth_revision = self.auth.revision();
        pb::AuthStatusResponse { header: None, enabled, auth_revision }.encode_to_vec()
    }

    /// Applies an `Authenticate` entry and returns the encoded response. The password was verified before the proposal,
    /// so this only checks that authentication is still enabled and that the user still exists and has a password. An
    /// empty token prefix means that the cluster uses signed tokens, which are not stored.
    fn authenticate(
        &self,
        request: &committed::InternalAuthenticateRequest,
        index: u64,
    ) -> Result<Vec<u8>, Error> {
        if !self.auth.is_enabled() {
            return Err(Error::AuthNotEnabled);
        }
        let user = self.auth.user_by_bytes(&request.name).ok_or(Error::AuthFailed)?;
        if user.has_no_password() {
            return Err(Error::AuthFailed);
        }
        let token = match (&*request.simple_token, str::from_utf8(&request.name)) {
            // A user whose name is not UTF-8 gets no token here: etcd 3.7 would exit on an entry
            // that this member proposes for that user.
            ("", _) | (_, Err(_)) => String::new(),
            (prefix, Ok(name)) => self.tables.auth.tokens.assign(prefix, index, name),
        };
        Ok(pb::AuthenticateResponse { header: None, token }.encode_to_vec())
    }
}

/// Returns a user's roles. Only an administrator or the user itself may ask.
fn user_get(
    view: &View,
    who: Who<'_>,
    request: &committed::AuthUserGetRequest,
) -> Result<Vec<u8>, Error> {
    view.check_admin(who)
        .or_else(|e| if request.name == who.username { Ok(()) } else { Err(e) })?;
    let user = view.user_by_bytes(&request.name).ok_or(Error::UserNotFound)?;
    let roles = user.role_names();
    Ok(pb::AuthUserGetResponse { header: None, roles }.encode_to_vec())
}

/// Returns a role's permissions. Only an administrator or a user with that role may ask.
fn role_get(
    view: &View,
    who: Who<'_>,
    request: &committed::AuthRoleGetRequest,
) -> Result<Vec<u8>, Error> {
    view.check_admin(who).or_else(|e| {
        let has_it =
            view.user_by_bytes(who.username).is_some_and(|user| user.has_role(&request.role));
        if has_it { Ok(()) } else { Err(e) }
    })?;
    let role = view.roles.get(&*request.role).ok_or(Error::RoleNotFound)?;
    let perm = if request.role == ROOT.as_bytes() {
        let range_end = Bytes::from_static(b"\0");
        vec![Permission { perm_type: Type::Readwrite.into(), key: Bytes::new(), range_end }]
    } else {
        role.key_permission.clone()
    };
    Ok(pb::AuthRoleGetResponse { header: None, perm }.encode_to_vec())
}
