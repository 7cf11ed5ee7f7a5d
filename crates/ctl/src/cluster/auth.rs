//! `cluster check-auth`, and the login with the members' password file.

use std::path::Path;

use etch_cli::{Failure, Flag, Matches, print_line};
use etch_client::{Client, EtcdError};
use etch_gotext as go;

use crate::connect::Parts;
use crate::wait::{Attempt, Wait};
use crate::{bad_args, exit};

/// Returns the definition of the `--password-file` flag.
pub fn password_flag() -> Flag {
    Flag::text("password-file", "", "log in as root with the password in this file")
}

/// Connects to the endpoints, as root if `--password-file` is given. As members do, tries the
/// password first without and then with its surrounding white space.
pub async fn log_in(parts: &Parts) -> Result<Client, Attempt> {
    let path = match parts.matches.text("password-file") {
        "" => return Attempt::login(parts.client()).await,
        path => Path::new(path),
    };
    let text = std::fs::read_to_string(path).map_err(|error| {
        Attempt::new(Failure::new(exit::ERROR, go::io_error("open", path, &error)), false)
    })?;
    let trimmed = text.trim_start_matches('\u{feff}').trim();
    let line = text.trim_end_matches(['\r', '\n']);
    Attempt::login(async {
        match parts.root_client(trimmed).await {
            Err(error) if error.etcd() == Some(EtcdError::AuthFailed) && line != trimmed => {
                parts.root_client(line).await
            }
            client => client,
        }
    })
    .await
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
