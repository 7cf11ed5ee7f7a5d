//! `user`: manages users, their passwords and their roles.

use std::io::BufRead as _;

use etch_cli::{Command, Failure, Flag, Matches};
use etch_client::{KeySpan, PermissionType};

use crate::connect::Ctl;
use crate::display::print;
use crate::line::invalid;
use crate::{bad_args, groups, password, surplus, words};

const PASSWORD_FILE: &str = "new-user-password-file";

/// Returns the definition of the `user` command.
pub fn command() -> Command {
    let short = "User related commands. Use `etcdctl user --help` to see subcommands";
    let detail = Flag::switch("detail", "Show permissions of roles granted to the user");
    let interactive = "If true, read password from stdin instead of interactive terminal";
    let children = vec![
        Command::new("add <user name or user:password> [options]", "Adds a new user", add)
            .flags(add_flags()),
        Command::new("delete <user name>", "Deletes a user", delete),
        Command::new("get <user name> [options]", "Gets detailed information of a user", get)
            .flags(vec![detail]),
        Command::new("list", "Lists all users", list),
        Command::new("passwd <user name> [options]", "Changes password of user", passwd)
            .flags(vec![Flag::switch_with("interactive", true, interactive), password_file_flag()]),
        Command::new("grant-role <user name> <role name>", "Grants a role to a user", grant),
        Command::new("revoke-role <user name> <role name>", "Revokes a role from a user", revoke),
    ];
    Command::parent("user <subcommand>", short, children)
        .long("User related commands")
        .group(groups::AUTHENTICATION)
}

fn password_file_flag() -> Flag {
    let help = "Read the password from this file, as a member reads its password file";
    Flag::text(PASSWORD_FILE, "", help).own()
}

fn add_flags() -> Vec<Flag> {
    vec![
        Flag::switch_with(
            "interactive",
            true,
            "Read password from stdin instead of interactive terminal",
        ),
        Flag::text("new-user-password", "", "Supply password from the command line flag"),
        password_file_flag(),
        Flag::switch("no-password", "Create a user without password (CN based auth only)"),
        Flag::texts(
            "grant-prefix",
            "Also create a role of the same name that reads and writes this prefix, and grant it. The prefix must end with a separator, such as /. Can be repeated.",
        )
        .own(),
    ]
}

fn one<'m>(matches: &'m Matches, command: &str) -> Result<&'m str, Failure> {
    match &matches.args[..] {
        [name] => Ok(name),
        _ => Err(bad_args(format!("user {command} command requires user name as its argument"))),
    }
}

fn add(matches: &Matches) -> Result<(), Failure> {
    let given = one(matches, "add")?;
    let from_flag = matches.text("new-user-password");
    let (name, password) = if matches.is_given(PASSWORD_FILE) {
        if matches.is_on("no-password") || !from_flag.is_empty() || given.contains(':') {
            return Err(bad_args(format!(
                "--{PASSWORD_FILE} excludes --no-password and any other password"
            )));
        }
        (given, Some(password_of_file(matches.text(PASSWORD_FILE))?))
    } else if matches.is_on("no-password") {
        if !from_flag.is_empty() {
            surplus::refuse(matches, bad_args("--no-password excludes --new-user-password"))?;
        }
        (given, None)
    } else if !from_flag.is_empty() {
        (given, Some(from_flag.to_owned()))
    } else if let Some((name, password)) = given.split_once(':') {
        if name.is_empty() {
            return Err(bad_args("empty user name is not allowed"));
        }
        (name, Some(password.to_owned()))
    } else {
        (given, Some(new_password(matches, given)?))
    };
    let prefixes = matches.list("grant-prefix");
    if prefixes.iter().any(|prefix| prefix.is_empty() || name == "root") {
        return Err(bad_args("--grant-prefix needs a prefix, and a user other than root"));
    }
    if let Some(prefix) = prefixes.iter().find(|prefix| prefix.ends_with(char::is_alphanumeric)) {
        let [prefix, longer] = ["", "0"].map(|end| etch_gotext::quote(format!("{prefix}{end}")));
        return Err(bad_args(format!(
            "--grant-prefix {prefix} would also grant the keys below {longer}: end the prefix with a separator, such \
             as /. To grant exactly this prefix, use `etchctl role grant-permission --prefix`"
        )));
    }
    let ctl = Ctl::new(matches)?;
    // Refuse to reuse an existing role of this name, because it may grant more than the prefix.
    if !prefixes.is_empty()
        && ctl.ask(async |client| client.role_list().await)?.roles.iter().any(|role| role == name)
    {
        return Err(bad_args(format!(
            "the role {name} exists already; delete it, or leave out --grant-prefix"
        )));
    }
    let answer = ctl.ask(async |client| match password {
        Some(password) => client.user_add(name, password).await,
        None => client.user_add_without_password(name).await,
    })?;
    let mut said = format!("User {name} created\n");
    if !prefixes.is_empty() {
        let granted = ctl.ask(async |client| {
            client.role_add(name).await?;
            for prefix in prefixes {
                let keys = KeySpan::prefix(words::bytes(prefix));
                client.role_grant_permission(name, keys, PermissionType::Readwrite).await?;
            }
            client.user_grant_role(name, name).await
        });
        granted
            .map_err(|failure| failure.because("the user was created, but may lack its role"))?;
        for prefix in prefixes {
            said += &format!("Role {name} with the prefix {prefix} is granted to user {name}\n");
        }
    }
    ctl.display.done(&answer, answer.header.as_ref(), said.as_bytes())?;
    // Without `--grant-prefix`, the command prints only what etcdctl prints.
    if !prefixes.is_empty() {
        warn_if_auth_is_off(&ctl);
    }
    Ok(())
}

/// Warns that a granted prefix does not restrict the user while authentication is off.
fn warn_if_auth_is_off(ctl: &Ctl) {
    if ctl.try_ask(async |client| client.auth_status().await).is_ok_and(|status| !status.enabled) {
        eprintln!(
            "Warning: authentication is off, so every client can read and change all keys until you run \
             `etchctl auth enable`."
        );
    }
}

/// Reads a password file, as a member does.
fn password_of_file(path: &str) -> Result<String, Failure> {
    match etch_tls::text_file::read_password(path) {
        Ok(password) if !password.is_empty() => Ok(password),
        Ok(_) => Err(bad_args(format!("--{PASSWORD_FILE}: {path} is empty"))),
        Err(why) => Err(bad_args(format!("--{PASSWORD_FILE}: {why}"))),
    }
}

/// Reads a password of one word from the next line of standard input. Empty input gives an empty
/// password.
fn password_of_stdin(matches: &Matches) -> Result<String, Failure> {
    let mut line = String::new();
    if let Err(error) = etch_cli::stdio::stdin().read_line(&mut line) {
        surplus::refuse(matches, invalid(format!("cannot read the password: {error}")))?;
    }
    if line.split_whitespace().count() > 1 {
        let why = "with --interactive=false, the password must be one word";
        let advice = "leave out that flag, and give the password twice, each time on its own line";
        surplus::refuse(matches, invalid(why).because(advice))?;
        eprintln!(
            "Warning: with --interactive=false, only the first word of the input becomes the password."
        );
    }
    Ok(line.split_whitespace().next().unwrap_or_default().to_owned())
}

/// Prompts twice for a new password, or reads it from standard input with `--interactive=false`.
fn new_password(matches: &Matches, name: &str) -> Result<String, Failure> {
    if !matches.is_on("interactive") {
        return password_of_stdin(matches);
    }
    ask_twice(name)
}

/// Prompts for the new password of the user `name`, and for its confirmation.
pub fn ask_twice(name: &str) -> Result<String, Failure> {
    let ask = |prompt: String| password::ask(&prompt).map_err(unanswered);
    let first = ask(format!("Password of {name}: "))?;
    if first.is_empty() {
        return Err(bad_args("empty password"));
    }
    let second = ask(format!("Type password of {name} again for confirmation: "))?;
    if first != second {
        return Err(bad_args("given passwords are different"));
    }
    Ok(first)
}

/// Adds context to the error of a password prompt. An interrupted prompt exits without a message,
/// like every other prompt.
fn unanswered(failure: Failure) -> Failure {
    if failure.text.is_empty() {
        return failure;
    }
    bad_args(format!("failed to ask password: {}", failure.text))
}

fn delete(matches: &Matches) -> Result<(), Failure> {
    let name = one(matches, "delete")?;
    let ctl = Ctl::new(matches)?;
    let answer = ctl.ask(async |client| client.user_delete(name).await)?;
    let said = format!("User {name} deleted\n");
    ctl.display.done(&answer, answer.header.as_ref(), said.as_bytes())
}

fn get(matches: &Matches) -> Result<(), Failure> {
    let name = one(matches, "get")?;
    let ctl = Ctl::new(matches)?;
    let answer = ctl.ask(async |client| client.user_get(name).await)?;
    if !matches.is_on("detail") {
        return ctl.display.user(name, &answer);
    }
    print(format!("User: {}\n", etch_gotext::escape_controls(name)).as_bytes())?;
    for role in &answer.roles {
        print(b"\n")?;
        let answer = ctl.ask(async |client| client.role_get(role).await)?;
        ctl.display.role(role, &answer)?;
    }
    Ok(())
}

fn list(matches: &Matches) -> Result<(), Failure> {
    if !matches.args.is_empty() {
        return Err(bad_args("user list command requires no arguments"));
    }
    let ctl = Ctl::new(matches)?;
    let answer = ctl.ask(async |client| client.user_list().await)?;
    ctl.display.users(&answer)
}

fn passwd(matches: &Matches) -> Result<(), Failure> {
    let name = one(matches, "passwd")?;
    let password = match matches.is_given(PASSWORD_FILE) {
        true => password_of_file(matches.text(PASSWORD_FILE))?,
        false => new_password(matches, name)?,
    };
    let ctl = Ctl::new(matches)?;
    let answer = ctl.ask(async |client| client.user_change_password(name, password).await)?;
    ctl.display.done(&answer, answer.header.as_ref(), b"Password updated\n")
}

fn grant(matches: &Matches) -> Result<(), Failure> {
    let [user, role] = &matches.args[..] else {
        let why = "user grant command requires user name and role name as its argument";
        return Err(bad_args(why));
    };
    let ctl = Ctl::new(matches)?;
    let answer = ctl.ask(async |client| client.user_grant_role(user, role).await)?;
    let said = format!("Role {role} is granted to user {user}\n");
    ctl.display.done(&answer, answer.header.as_ref(), said.as_bytes())
}

fn revoke(matches: &Matches) -> Result<(), Failure> {
    let [user, role] = &matches.args[..] else {
        let why = "user revoke-role requires user name and role name as its argument";
        return Err(bad_args(why));
    };
    let ctl = Ctl::new(matches)?;
    let answer = ctl.ask(async |client| client.user_revoke_role(user, role).await)?;
    let said = format!("Role {role} is revoked from user {user}\n");
    ctl.display.done(&answer, answer.header.as_ref(), said.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_interrupted_question_ends_the_command_in_silence() {
        let interrupted = Failure::silent(u8::MAX);
        assert_eq!(unanswered(interrupted.clone()), interrupted);
        let unreadable = unanswered(Failure::new(1, "no text"));
        assert_eq!(unreadable, bad_args("failed to ask password: no text"));
    }
}
