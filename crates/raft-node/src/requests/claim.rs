//! The identity that a client claims, and the permission checks for it. While auth is off, each check only reads a
//! flag. Not here: how the identity is proved (tokens and certificates), permissions (`etch_state::auth`).

use bytes::Bytes;
use etch_api::decode::{decode, decode_txn};
use etch_api::internal::RequestKind;
use etch_api::pb::etcdserverpb::DeleteRangeRequest;
use etch_api::{Error, Method};
use etch_state::auth::{Auth, AuthInfo, View, Who};

use super::{Frontend, Read, Step, Subject};

/// The caller: a user, no user, or an invalid token.
#[derive(Clone, Debug)]
pub struct Claim {
    user: Result<Option<AuthInfo>, Error>,
    /// The auth revision at which the caller was identified; none if auth was off.
    identified_at: Option<u64>,
}

/// What this member knows of the password with which a caller has got its token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Password {
    /// The password is still the user's. This also stands for a caller without a signed token.
    Current,
    /// The token is older than the member's knowledge of the password, as after a restart.
    Unknown,
    /// The user has a new password, or was deleted.
    Revoked,
}

impl Claim {
    /// A caller that was identified while auth was on, at this auth revision. A signed token has
    /// its own auth revision, which may be older.
    pub fn new(user: Result<Option<AuthInfo>, Error>, auth_revision: u64) -> Self {
        Self { user, identified_at: Some(auth_revision) }
    }

    /// A caller that was not identified, since auth was off.
    pub fn anonymous() -> Self {
        Self { user: Ok(None), identified_at: None }
    }

    /// Whether users and permissions are still those at which the caller was identified.
    pub fn is_newest(&self, auth: &Auth) -> bool {
        let revision = auth.revision();
        self.identified_at == auth.is_enabled().then_some(revision)
    }

    /// The same user with the current permissions, without another check of its token. A signed
    /// token that was too old when the user was identified remains outdated. The claim becomes invalid
    /// if a newer user has the name.
    pub fn renewed(&self, auth: &Auth) -> Self {
        let revision = auth.revision();
        // Read after the revision, so that the view has every user that was added up to the revision.
        let view = auth.view();
        let is_replaced = |caller: &AuthInfo| {
            view.user(&caller.username).is_some_and(|user| !user.existed_at(caller.revision))
        };
        let renew = |user: AuthInfo| match self.identified_at {
            Some(identified_at) if user.revision < identified_at => Ok(user),
            _ if is_replaced(&user) => Err(Error::InvalidAuthToken),
            _ => Ok(AuthInfo { revision: revision.max(user.revision), ..user }),
        };
        let user = self.user.clone().and_then(|user| user.map(renew).transpose());
        Self { user, identified_at: self.identified_at.map(|_| revision) }
    }

    /// Whether the user may have been deleted, or given another password, since it was identified.
    pub fn may_be_revoked(&self, auth: &Auth) -> bool {
        let Ok(Some(caller)) = &self.user else { return false };
        let view = auth.view();
        !view.user(&caller.username).is_some_and(|user| user.had_password_at(caller.revision))
    }

    /// Whether the user still exists, and may have been given another password since it was identified.
    pub fn has_old_password(&self, auth: &Auth) -> bool {
        let Ok(Some(caller)) = &self.user else { return false };
        let view = auth.view();
        view.user(&caller.username).is_some_and(|user| !user.had_password_at(caller.revision))
    }

    /// The caller, if it has a signed token from before the last change of users or roles.
    fn outdated(&self) -> Option<&AuthInfo> {
        let caller = self.user.as_ref().ok()?.as_ref()?;
        (caller.revision < self.identified_at?).then_some(caller)
    }

    /// The user, if there is one.
    pub fn user(&self) -> Result<Option<&AuthInfo>, Error> {
        self.user.as_ref().map(Option::as_ref).map_err(|error| *error)
    }
}

impl Frontend<'_> {
    fn password_of(&self, claim: &Claim) -> Password {
        let Some(caller) = claim.outdated() else { return Password::Current };
        match self.auth.hold(&mut self.permissions.borrow_mut()).user(&caller.username) {
            Some(user) if user.had_password_at(caller.revision) => Password::Current,
            Some(user) if !user.got_password_after(caller.revision) => Password::Unknown,
            _ => Password::Revoked,
        }
    }

    /// Fails if auth is enabled and the caller is not an authenticated user. A signed token is
    /// refused only if its password is known to be revoked.
    pub fn require_user(&self, claim: &Claim) -> Result<(), Error> {
        if !self.auth.is_enabled() {
            return Ok(());
        }
        claim.user()?.ok_or(Error::UserEmpty)?;
        match self.password_of(claim) {
            Password::Current | Password::Unknown => Ok(()),
            Password::Revoked => Err(Error::InvalidAuthToken),
        }
    }

    /// Fails if the caller's signed token may be from before a change of its user's password. Apply
    /// accepts such a token from an administrator, as etcd does, so this check precedes the proposal.
    pub fn require_current_password(&self, claim: &Claim) -> Result<(), Error> {
        if !self.auth.is_enabled() || self.password_of(claim) == Password::Current {
            return Ok(());
        }
        Err(Error::InvalidAuthToken)
    }

    /// Gives a signed token the current permissions of its user, if the user's password is still the
    /// same. This is for requests that continue a stream, which a change of other users must not end.
    pub fn continued(&self, claim: &Claim) -> Claim {
        match (claim.outdated(), claim.identified_at) {
            (Some(caller), Some(revision)) if self.password_of(claim) == Password::Current => {
                Claim::new(Ok(Some(AuthInfo { revision, ..caller.clone() })), revision)
            }
            _ => claim.clone(),
        }
    }

    /// Requires the role `root`.
    pub fn require_admin(&self, claim: &Claim) -> Result<(), Error> {
        self.require(claim, View::check_admin)
    }

    /// Requires that `check` passes with the current permissions, and that the caller's password is current.
    pub fn require(
        &self,
        claim: &Claim,
        check: impl FnOnce(&View, Who<'_>) -> Result<(), Error>,
    ) -> Result<(), Error> {
        // The permissions come first, so that a request that etcd refuses gets etcd's error.
        self.require_permission(claim, check)?;
        self.require_current_password(claim)
    }

    /// Requires that `check` passes with the current permissions.
    pub(super) fn require_permission(
        &self,
        claim: &Claim,
        check: impl FnOnce(&View, Who<'_>) -> Result<(), Error>,
    ) -> Result<(), Error> {
        if !self.auth.is_enabled() {
            return Ok(());
        }
        let who = claim.user()?.map(AuthInfo::who).unwrap_or_default();
        check(self.auth.hold(&mut self.permissions.borrow_mut()), who)
    }

    /// Whether this member's copy of the permissions allows the request, whose next action is
    /// `step`. The result is only a prediction for the limits and the access log, and refuses
    /// nothing: another member may have newer permissions.
    #[inline(never)]
    pub fn is_permitted(
        &self,
        method: Method,
        claim: &Claim,
        step: &Step,
        subject: &Subject,
    ) -> bool {
        let permitted = match step {
            Step::Read(Read::Range(request)) | Step::Confirm(Read::Range(request)) => {
                self.require(claim, |view, who| view.check_range(who, request))
            }
            Step::Read(Read::Txn(request)) | Step::Confirm(Read::Txn(request)) => {
                self.require(claim, |view, who| view.check_txn(who, self.lessor, request))
            }
            Step::ProposeReads(_, request, _) => {
                self.require(claim, |view, who| view.check_txn(who, self.lessor, request))
            }
            Step::Propose(_, kind, body) => return self.is_write_permitted(claim, *kind, body),
            Step::CheckInputs(_, write) => return self.is_permitted(method, claim, write, subject),
            // Locks and elections write to the key range of their queue.
            Step::Serve(_) => subject.all().try_for_each(|keys| {
                let (key, range_end) = keys.to_parts();
                let writes = DeleteRangeRequest { key, range_end, prev_kv: false };
                self.require(claim, |view, who| match method {
                    Method::Leader => view.check_read(who, &writes.key, &writes.range_end),
                    _ => view.check_delete(who, &writes),
                })
            }),
            _ => self.require_user(claim),
        };
        permitted.is_ok()
    }

    fn is_write_permitted(&self, claim: &Claim, kind: RequestKind, body: &Bytes) -> bool {
        let check = |view: &View, who: Who<'_>| match kind {
            RequestKind::Put => {
                decode(body).is_ok_and(|put| view.check_put(who, self.lessor, &put).is_ok())
            }
            RequestKind::DeleteRange => {
                decode(body).is_ok_and(|delete| view.check_delete(who, &delete).is_ok())
            }
            RequestKind::Txn => {
                decode_txn(body).is_ok_and(|txn| view.check_txn(who, self.lessor, &txn).is_ok())
            }
            _ => !who.username.is_empty(),
        };
        let refused = |permitted| if permitted { Ok(()) } else { Err(Error::PermissionDenied) };
        self.require(claim, |view, who| refused(check(view, who))).is_ok()
    }

    /// After a read: checks that the permissions have not changed since they were checked.
    pub fn check_unchanged(&self, claim: &Claim) -> Result<(), Error> {
        match claim.user()? {
            Some(user) if user.revision != 0 && user.revision != self.auth.revision() => {
                Err(Error::AuthOldRevision)
            }
            Some(_) => Ok(()),
            // Auth was off when the request arrived, and has been enabled since.
            None if claim.identified_at.is_none() && self.auth.is_enabled() => {
                Err(Error::UserEmpty)
            }
            None => Ok(()),
        }
    }

    /// After reading a lease's keys: checks that the permissions have not changed since they were checked. The token's
    /// age is ignored, since root may use an old one.
    pub(super) fn check_no_change(&self, claim: &Claim) -> Result<(), Error> {
        if !self.auth.is_enabled() {
            return Ok(());
        }
        match claim.identified_at {
            Some(revision) if revision == self.auth.revision() => Ok(()),
            Some(_) => Err(Error::AuthOldRevision),
            None => Err(Error::UserEmpty),
        }
    }
}
