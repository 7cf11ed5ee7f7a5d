//! Chooses the log entries for a grant, so that the grant takes effect, and equally on all members.
//!
//! Apply follows etcd: a grant replaces the first permission with its key if the ranges are equal,
//! and is otherwise added. So the old permission on the range can stay in force. Members can also
//! disagree on the first permission, if an early release of etch has sorted the list.

use etch_api::pb::authpb::Permission;
use etch_api::pb::authpb::permission::Type;

use super::View;
use super::order::STABLE_LEN;
use super::ranges::is_grantable;

/// The log entries that a member proposes to grant a permission to a role.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GrantPlan {
    /// Propose only the entry that grants the permission.
    Grant,
    /// Propose nothing. The role already has the permission, and some members would store a duplicate.
    Nothing,
    /// Propose an entry that revokes the role's permission on the range, and then the entry that grants the new one.
    Replace,
}

impl View {
    /// Chooses the entries that give `role` the permission `wanted`.
    pub fn plan_grant(&self, role: &str, wanted: &Permission) -> GrantPlan {
        let all = self.permissions(role);
        let same_key: Vec<_> = all.iter().filter(|p| p.key == wanted.key).collect();
        let is_same_range = |p: &&Permission| p.range_end == wanted.range_end;
        let same_range: Vec<_> = same_key.iter().copied().filter(is_same_range).collect();
        if same_range.is_empty()
            || same_key.len() == 1
            || !is_grantable(&wanted.key, &wanted.range_end)
        {
            return GrantPlan::Grant;
        }
        if same_range.iter().all(|p| p.perm_type == wanted.perm_type) {
            return GrantPlan::Nothing;
        }
        let replaces_old = same_range.len() == 1 && is_same_range(&same_key[0]);
        let includes_old = wanted.perm_type == i32::from(Type::Readwrite);
        // In a list of up to `STABLE_LEN` permissions, all releases use the same order, so the grant has the same
        // effect on all members.
        if all.len() <= STABLE_LEN && (replaces_old || includes_old) {
            GrantPlan::Grant
        } else {
            GrantPlan::Replace
        }
    }
}
