//! `cluster check-auth`, and the ways in which `etchctl cluster` gets root's password.

use std::io::{IsTerminal as _, stdin};

use etch_cli::{Failure, Flag, Matches, print_line};
use etch_client::Client;

use crate::connect::Parts;
use crate::wait::{Attempt, Wait};
use crate::{bad_args, exit, password};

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
