//! The password and the certificates with which a process joins a cluster or follows a source.
//! Background threads read the files, because the callers also serve ports.

use etch_config::Config;
use etch_tls::Reloader;

use super::CallerTls;

/// The contents of the files with the password and the certificates. A file that cannot be read has none.
pub type CredentialFiles = [Option<Vec<u8>>; 6];

/// The credentials of the `--auto-join-*` flags. While a file hangs, its last contents are used.
pub struct Credentials {
    password: Reloader<Result<Option<String>, String>>,
    pub(super) tls: CallerTls,
    files: Reloader<CredentialFiles>,
}

impl Credentials {
    /// Reads the password file for the first time.
    ///
    /// # Errors
    /// A thread cannot be started.
    pub fn new(config: &Config, tls: CallerTls) -> anyhow::Result<Self> {
        let flags = &config.auto_join;
        let password = if flags.password_file.is_empty() {
            Reloader::constant(Ok(None))
        } else {
            let config = config.clone();
            let read = move || config.join_password().map_err(|why| why.to_string());
            Reloader::start(read(), None, read)?
        };
        let files = Reloader::constant(CredentialFiles::default());
        if !config.mode().joins_by_itself() {
            return Ok(Self { password, tls, files });
        }
        let paths = [
            &flags.password_file,
            &flags.cert,
            &flags.key,
            &flags.cacert,
            &config.client_tls.options.cert_file,
            &config.peer_tls.options.cert_file,
        ]
        .map(String::clone);
        let has_files = paths.iter().any(|path| !path.is_empty());
        let read = move || paths.each_ref().map(|path| etch_tls::read_file(path.as_ref()).ok());
        let files = if has_files { Reloader::start(read(), None, read)? } else { files };
        Ok(Self { password, tls, files })
    }

    /// Returns root's password, if there is a password file.
    ///
    /// # Errors
    /// The password file cannot be used.
    pub async fn password(&self) -> anyhow::Result<Option<String>> {
        self.password.fresh().await.map_err(anyhow::Error::msg)
    }

    /// Returns the contents of all files, so that the caller can notice a change.
    pub async fn files(&self) -> CredentialFiles {
        self.files.fresh().await
    }

    /// Checks that the files can be used now, as a process that restarts must use them.
    pub(super) async fn check(&self) -> anyhow::Result<()> {
        self.tls.check().await?;
        self.password().await.map(drop)
    }
}
