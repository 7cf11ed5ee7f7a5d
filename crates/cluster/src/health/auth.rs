//! Finds a cluster that is prepared for authentication, but has authentication off.

use super::{Finding, Level};
use crate::Survey;

const HOW_TO_ENABLE: &str = "Add users for root and for your applications. Members with --auto-join need \
    root's password in --auto-join-password-file. Then: etchctl auth enable";

impl Survey {
    /// Returns `true` if a process has `--auto-join-password-file`. The operator then expects
    /// authentication.
    pub fn has_password_file(&self) -> bool {
        self.checks().any(|checks| checks.has_password_file)
    }

    /// Returns a warning if authentication is off, although the cluster has users or its members
    /// have a password file.
    pub fn auth_warning(&self) -> Option<Finding> {
        // A member that is behind, such as a new learner, may not have applied `auth enable` yet.
        let reports = self.running().filter_map(|(_, status, member)| {
            Some((member.applied, status.checks.has_auth?, status.checks.has_users))
        });
        let (_, has_auth, has_users) = reports.max()?;
        let sign = if has_auth {
            return None;
        } else if self.has_password_file() {
            "the members have a password file"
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
