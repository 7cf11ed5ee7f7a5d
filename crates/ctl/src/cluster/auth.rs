//! `cluster check-auth`, and the ways in which `etchctl cluster` gets root's password.

use std::io::{IsTerminal as _, Read as _, stdin};

use etch_cli::{Failure, Flag, Matches, print_line};
use etch_client::Client;

use crate::connect::Parts;
use crate::wait::{Attempt, Wait};
use crate::{bad_args, exit, password, user};

/// Returns the definition of the `--password-file` flag.
pub fn password_flag() -> Flag {
    Flag::text("password-file", "", "log in as root with the password in this file")
}

/// Returns root's password from `--user`, or else asks for the password if there is a terminal.
pub fn root_password(parts: &Parts) -> Result<Option<String>, Failure> {
    match parts.root_password() {
        None if stdin().is_terminal() => password::ask("Password of root: ").map(Some),
        given => Ok(given.map(str::to_owned)),
    }
}

/// Reads the `--password-file` of `cluster init`, if it is given. `-` is standard input.
pub fn password_of_file(matches: &Matches) -> Result<Option<String>, Failure> {
    let failed = |why: String| bad_args(format!("--password-file: {why}"));
    let password = match matches.text("password-file") {
        "" => return Ok(None),
        "-" => {
            let mut bytes = Vec::new();
            etch_cli::stdio::stdin().read_to_end(&mut bytes).map_err(|e| failed(e.to_string()))?;
            etch_tls::text_file::parse_password("standard input", bytes)
        }
        path => etch_tls::text_file::read_password(path),
    };
    match password.map_err(|why| failed(why.to_string()))? {
        password if password.is_empty() => Err(failed("the password is empty".into())),
        password => Ok(Some(password)),
    }
}

/// Returns the password that root gets in a new cluster: from `--user`, or else from the terminal.
pub fn new_root_password(parts: &Parts) -> Result<String, Failure> {
    match parts.root_password() {
        Some(password) => Ok(password.to_owned()),
        None if stdin().is_terminal() => user::ask_twice("root"),
        None => Err(Failure::new(exit::ERROR, "no cluster was created").because(
            "root needs a password: give --password-file, or --enable-auth=false for a cluster without authentication",
        )),
    }
}

/// Connects to the endpoints, as root if `--password-file` is given.
pub async fn log_in(parts: &Parts) -> Result<Client, Attempt> {
    let password = match parts.matches.text("password-file") {
        "" => return Attempt::login(parts.client()).await,
        path => etch_tls::text_file::read_password(path)
            .map_err(|why| Attempt::permanent(Failure::new(exit::ERROR, why)))?,
    };
    Attempt::login(parts.root_client(&password)).await
}

/// Runs the `cluster check-auth` command.
pub fn run(matches: &Matches) -> Result<(), Failure> {
    if matches.text("password-file").is_empty() {
        return Err(bad_args("check-auth needs --password-file"));
    }
    let parts = Parts::new(matches)?;
    let ask = async || {
        let client = log_in(&parts).await?.with_timeout(parts.limit);
        Attempt::call(client.auth_status()).await
    };
    if !Wait::always(matches).retry(|| parts.runtime.block_on(ask()))?.enabled {
        let advice = "add the user root with that password, and run `etchctl auth enable`";
        return Err(Failure::new(exit::ERROR, format!("authentication is off: {advice}")));
    }
    print_line("Authentication is on, and root has this password.")
}
