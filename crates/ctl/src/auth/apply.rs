//! `auth export` and `auth apply`: users, roles and permissions as a file.
//!
//! The API has no transactions for these. So both commands read the auth revision between their
//! requests, and stop if another client has changed a user or a role.

use std::collections::BTreeMap;
use std::io::Read as _;
use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use etch_cli::columns::visible;
use etch_cli::{Command, Failure, Flag, Matches, print, print_line};
use etch_client::pb::AuthStatusResponse;
use etch_config::yaml::Invalid;
use serde_json::json;

use super::file::{self, File, mistake};
use super::state::{self, Call, ROOT, State, Step};
use crate::connect::Ctl;
use crate::line::invalid;
use crate::{bad_args, exit};

const EXPORT: &str = "Prints the users, roles and permissions as YAML that `auth apply` reads.
The output has no passwords, and neither the user root nor the role root.";
const APPLY: &str = "Gives each user and role in the file exactly its listed roles and permissions; - is standard input.
It checks the whole file first, sends only the differences, and interrupts no permission that stays.
It never changes root, or the password of a user that exists.";

/// The longest password that bcrypt, and thus the server, accepts.
const PASSWORD_BYTES: usize = 72;

/// Returns the definitions of `auth export` and `auth apply`.
pub fn commands() -> [Command; 2] {
    let prune = "Delete the users and roles that are not in the file, except root and the caller";
    [
        Command::new("export", "Prints the users, roles and permissions as a file", export)
            .long(EXPORT)
            .example("  etchctl auth export > users.yaml"),
        Command::new(
            "apply [options] <file>",
            "Changes the users and roles to match a file",
            apply,
        )
        .long(APPLY)
        .example("  etchctl auth apply users.yaml --prune --dry-run")
        .flags(vec![
            Flag::switch("dry-run", "List the changes, and change nothing"),
            Flag::switch("prune", prune),
        ]),
    ]
    .map(Command::own)
}

fn export(matches: &Matches) -> Result<(), Failure> {
    super::no_arguments(matches, "export")?;
    let ctl = Ctl::new(matches)?;
    let is_json = ctl.display.is_json()?;
    let tree = file::tree(&read(&ctl)?.0);
    if is_json { print_line(&json!(tree).to_string()) } else { print(tree.to_yaml().as_bytes()) }
}

/// Reads the users and roles at one auth revision, which the returned status has.
fn read(ctl: &Ctl) -> Result<(State, AuthStatusResponse), Failure> {
    let status = ctl.ask(async |client| client.auth_status().await)?;
    let state = ctl.ask(State::read)?;
    check_unchanged(ctl, status.auth_revision)?;
    Ok((state, status))
}

fn check_unchanged(ctl: &Ctl, revision: u64) -> Result<(), Failure> {
    if ctl.ask(async |client| client.auth_status().await)?.auth_revision == revision {
        return Ok(());
    }
    let why = "another client has changed users or roles meanwhile; run the command again";
    Err(Failure::new(exit::ERROR, why))
}

fn apply(matches: &Matches) -> Result<(), Failure> {
    let [path] = &matches.args[..] else {
        let why = "auth apply command needs one argument as file, or - for standard input";
        return Err(bad_args(why));
    };
    let refused =
        |Invalid { line, why }| invalid(format!("{path}: line {line}: {why}; nothing was changed"));
    let mut bytes = Vec::new();
    match path.as_str() {
        "-" => etch_cli::stdio::stdin().read_to_end(&mut bytes),
        path => std::fs::File::open(path).and_then(|mut file| file.read_to_end(&mut bytes)),
    }
    .map_err(|why| Failure::new(exit::ERROR, format!("{path}: {why}")))?;
    let file = file::parse(&bytes).map_err(refused)?;
    if matches.is_on("prune") && !file.has_both_lists {
        let why = "--prune needs both lists, roles and users; write [] for an empty list";
        return Err(refused(mistake(1, why)));
    }
    let ctl = Ctl::new(matches)?;
    let is_json = ctl.display.is_json()?;
    let (present, status) = read(&ctl)?;
    let passwords = passwords(&file, &present, Path::new(path)).map_err(refused)?;
    check_roles(&file, &present, matches.is_on("prune")).map_err(refused)?;
    let steps = plan(&ctl, &present, &file.state, status.enabled)?;
    let is_dry = matches.is_on("dry-run");
    let mut revision = status.auth_revision;
    let mut done = 0;
    let result = steps.iter().try_for_each(|step| {
        if !is_dry {
            let password = passwords.get(&step.name).map_or("", String::as_str);
            for call in &step.calls {
                ctl.ask(async |client| call.send(&client, &step.name, password).await).map_err(
                    |failure| Failure {
                        text: format!("{}: {}", step.line(), failure.text),
                        ..failure
                    },
                )?;
                revision += 1;
            }
        }
        done += 1;
        if !is_json {
            print_line(&step.line())?;
        }
        if is_dry { Ok(()) } else { check_unchanged(&ctl, revision) }
    });
    let result = result.and_then(|()| {
        if is_dry || steps.is_empty() { Ok(()) } else { check_applied(&ctl, &file.state) }
    });
    print_summary(&steps, done, result.is_ok(), is_dry, is_json)?;
    if !status.enabled {
        eprintln!("Warning: these permissions have no effect until you run `etchctl auth enable`.");
    }
    result
}

/// Fails if the cluster has accepted a change that had no effect.
fn check_applied(ctl: &Ctl, wanted: &State) -> Result<(), Failure> {
    let remaining = state::steps(&read(ctl)?.0, wanted, false);
    let Some(step) = remaining.first() else { return Ok(()) };
    let why = format!("the cluster still differs from the file: {}", step.line());
    Err(Failure::new(exit::ERROR, why))
}

/// Returns the password of each new user. A user without a file gets a random password, because a
/// user that is created without a password can never get one.
fn passwords(
    file: &File,
    present: &State,
    path: &Path,
) -> Result<BTreeMap<String, String>, Invalid> {
    let read = |name: &Option<String>| {
        let Some(name) = name else {
            let mut random = [0; 24];
            aws_lc_rs::rand::fill(&mut random)?;
            return Ok(STANDARD.encode(random));
        };
        let path = path.with_file_name(name).display().to_string();
        let password = etch_tls::text_file::read_password(&path)?;
        anyhow::ensure!(!password.is_empty(), "{path} is empty");
        anyhow::ensure!(
            password.len() <= PASSWORD_BYTES,
            "the password in {path} is longer than {PASSWORD_BYTES} bytes"
        );
        Ok(password)
    };
    let new = file.users.iter().filter(|(user, _)| !present.users.contains_key(*user));
    new.map(|(user, (line, name))| match read(name) {
        Ok(password) => Ok((user.clone(), password)),
        Err(why) => Err(mistake(*line, visible(why.to_string().as_bytes()))),
    })
    .collect()
}

/// Checks that each role of each user exists after the changes.
fn check_roles(file: &File, present: &State, prunes: bool) -> Result<(), Invalid> {
    let stays = |role: &String| {
        role == ROOT
            || file.state.roles.contains_key(role)
            || !prunes && present.roles.contains_key(role)
    };
    for (user, roles) in &file.state.users {
        if let Some(role) = roles.iter().find(|role| !stays(role)) {
            let why = format!("the file has no role {}", visible(role.as_bytes()));
            return Err(mistake(file.users[user].0, why));
        }
    }
    Ok(())
}

/// Returns all steps in their order. None of them locks the caller out.
fn plan(ctl: &Ctl, present: &State, wanted: &State, has_auth: bool) -> Result<Vec<Step>, Failure> {
    let mut steps = state::steps(present, wanted, ctl.matches.is_on("prune"));
    let caller = ctl.user_name();
    let is_caller = |step: &Step| caller.as_ref() == Some(&step.name);
    for step in
        steps.extract_if(.., |step| is_caller(step) && matches!(step.calls[..], [Call::DeleteUser]))
    {
        eprintln!(
            "The user {} is not in the file, but is kept because it is the caller.",
            visible(step.name.as_bytes())
        );
    }
    let takes_root = |step: &&Step| match &step.calls[..] {
        [Call::RevokeRole(role)] => role == ROOT,
        [Call::DeleteUser] => present.users[&step.name].contains(ROOT),
        _ => false,
    };
    // A token does not tell who the caller is, so any user with the role root may be the caller.
    match steps
        .iter()
        .filter(takes_root)
        .find(|step| has_auth && (caller.is_none() || is_caller(step)))
    {
        None => Ok(steps),
        Some(step) => Err(Failure::new(
            exit::ERROR,
            format!("`{}` can lock the caller out; nothing was changed", step.line()),
        )
        .because("apply this file with the password or the certificate of root")),
    }
}

/// Prints the result after the first `done` steps.
fn print_summary(
    steps: &[Step],
    done: usize,
    is_complete: bool,
    is_dry: bool,
    is_json: bool,
) -> Result<(), Failure> {
    let all = steps.len();
    if is_json {
        let change = |Step { sign, kind, name, detail, .. }: &Step| {
            let action = match sign {
                '+' => "add",
                '~' => "change",
                _ => "remove",
            };
            json!({ "action": action, "kind": kind, "name": name, "detail": detail })
        };
        let changes: Vec<_> = steps[..done].iter().map(change).collect();
        let summary = json!({ "dry_run": is_dry, "complete": is_complete, "changes": changes });
        return print_line(&summary.to_string());
    }
    print_line(&match (is_complete, is_dry) {
        (false, _) => format!("Stopped after {done} of {all} change(s)."),
        (true, false) => format!("Done: {all} change(s)."),
        (true, true) => format!("Dry run: {all} change(s)."),
    })
}
