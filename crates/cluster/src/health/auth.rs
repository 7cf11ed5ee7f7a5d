//! Finds a cluster that is prepared for authentication, but has authentication off.

use super::{Finding, Level};
use crate::{Mode, ProbeResult, Survey};

const HOW_TO_ENABLE: &str = "Add users for root and for your applications. Members with --auto-join need \
    --certs-dir, or root's password in --auto-join-password-file. Then: etchctl auth enable";

impl Survey {
    /// Names the setting of the members that shows that the operator expects authentication.
    pub fn sign_of_auth(&self) -> Option<&'static str> {
        let mut statuses = self.answers.values().filter_map(ProbeResult::status);
        if self.checks().any(|checks| checks.has_password_file) {
            Some("the members have a password file")
        } else if statuses.any(|it| it.mode == Mode::AutoJoin && it.checks.has_certs_dir) {
            Some("the members have --certs-dir")
        } else {
            None
        }
    }

    /// Returns a warning if authentication is off, although the cluster has users or its members
    /// are prepared for authentication.
    pub fn auth_warning(&self) -> Option<Finding> {
        // A member that is behind, such as a new learner, may not have applied `auth enable` yet.
        let reports = self.running().filter_map(|(_, status, member)| {
            Some((member.applied, status.checks.has_auth?, status.checks.has_users))
        });
        let (_, has_auth, has_users) = reports.max()?;
        let sign = if has_auth {
            return None;
        } else if let Some(sign) = self.sign_of_auth() {
            sign
        } else if has_users {
            "the cluster has users"
        } else {
            return None;
        };
        Some(Finding {
            level: Level::Warning,
            is_emergency: false,
            member: None,
            text: format!(
                "Authentication is off, although {sign}. Every client can read and change all keys."
            ),
            advice: HOW_TO_ENABLE,
        })
    }
}
