//! The commands that the user types in the demo.

use std::fs;

use anyhow::{Result, anyhow};

use super::member::{BALANCE, Member};
use super::{COMMANDS, Demo, PASSWORD};
use crate::tool::say;

/// Limits how long a command of the demo waits for the members.
const WAIT_TIMEOUT: &str = "--wait-timeout=2m";

/// Returns the demo's command for a situation that the members cannot resolve by themselves, if
/// `report` describes such a situation. The members advise commands of `etchctl`, which would need
/// the demo's addresses.
pub(super) fn hint(report: &str) -> Option<&'static str> {
    let mentions = |parts: &[&str]| parts.iter().any(|part| report.contains(part));
    if mentions(&["cluster init", "no intact voter", "restore a backup"]) {
        Some("If no member has intact data, type `restore` to restore the cluster from its backup.")
    } else if mentions(&["no quorum", "cluster recover"]) {
        Some(
            "Start the members that you have stopped. If two have lost their data, type `recover`.",
        )
    } else {
        None
    }
}

fn with_hint(report: String) -> String {
    match hint(&report) {
        Some(hint) => format!("{report}\n{hint}"),
        None => report,
    }
}

impl Demo {
    /// Runs a command for the member `name`.
    pub(super) fn change(&mut self, verb: &str, name: &str) -> Result<String> {
        let flags = self.server_flags();
        let member = self
            .members
            .iter_mut()
            .find(|member| member.name == name)
            .ok_or_else(|| anyhow!("There is no member {name}.\n{COMMANDS}"))?;
        match verb {
            "stop" => {
                member.stop();
                Ok(format!("{name} is stopped."))
            }
            "start" => member.start(&flags).map(|()| format!("Started {name}.")),
            "wipe" => {
                member.wipe()?;
                member.start(&flags)?;
                Ok(format!("Deleted the data of {name}, and started it again."))
            }
            "damage" => {
                member.damage()?;
                Ok(format!("Changed {BALANCE} to 9000000 in the database file of {name}."))
            }
            _ => Ok(COMMANDS.into()),
        }
    }

    /// Returns the output of `cluster status`, whether or not the cluster is healthy.
    pub(super) fn status(&mut self) -> String {
        with_hint(self.cluster(&["status"]).unwrap_or_else(|why| why.to_string()))
    }

    /// Turns on authentication, without which the console is read-only. Each step may be repeated
    /// after a failure.
    pub(super) fn enable_editing(&mut self) -> Result<String> {
        say("Turning on authentication. The members restart to learn root's password ...")?;
        if self.password_file.is_none() {
            match self.client(&["user", "add", &format!("root:{PASSWORD}")]) {
                Err(why) if !why.to_string().contains("already exists") => return Err(why),
                _ => {}
            }
            // Without root's password, the members could no longer repair themselves.
            let path = self.dir.path().join("password");
            fs::write(&path, PASSWORD)?;
            self.password_file = Some(path);
            let flags = self.server_flags();
            for member in self.members.iter_mut().filter(|member| member.is_running()) {
                member.stop();
                member.start(&flags)?;
            }
        }
        self.client(&["auth", "enable"])?;
        Ok(format!(
            "Authentication is on. Reload a console, and log in as root with the password {PASSWORD}.\n\
             Commands of `etch ctl` now need --user root:{PASSWORD}."
        ))
    }

    /// Runs `cluster recover`, and confirms its plan.
    pub(super) fn recover(&mut self) -> Result<String> {
        // Without a terminal, the command prints its plan and a code that confirms the plan.
        let plan = self.cluster(&["recover"]).unwrap_or_else(|why| why.to_string());
        let code = plan.split_once("--confirm ").and_then(|(_, rest)| rest.lines().next());
        let Some(code) = code else { return Ok(with_hint(plan)) };
        say("Running `etchctl cluster recover` ...")?;
        self.cluster(&["recover", "--confirm", code, WAIT_TIMEOUT])
    }

    /// Deletes the data of all members, and creates the cluster again from the archive.
    pub(super) fn restore(&mut self) -> Result<String> {
        say(
            "Deleting the data of all members, and running `etchctl cluster init --from-archive` ...",
        )?;
        self.members.iter_mut().try_for_each(Member::wipe)?;
        let flags = self.server_flags();
        self.members.iter_mut().try_for_each(|member| member.start(&flags))?;
        let auth = format!("--enable-auth={}", self.password_file.is_some());
        self.cluster(&["init", "--from-archive", &auth, WAIT_TIMEOUT]).or_else(|why| {
            // The archive has no base snapshot during the first seconds of the demo.
            say(&format!("{why}\nCreating a new cluster instead ..."))?;
            // A new cluster would upload nothing beside the old timeline.
            let archive = self.dir.path().join("archive");
            fs::remove_dir_all(&archive).and_then(|()| fs::create_dir(&archive))?;
            let output = self.cluster(&["init", &auth, WAIT_TIMEOUT])?;
            self.put_keys().map(|()| output)
        })
    }
}
