//! The certificates with which a process that joins by itself calls the client ports of the voters.

use std::sync::Arc;

use anyhow::anyhow;
use etch_client::Tls;
use etch_config::Config;
use etch_os::log_warn;
use etch_os::logging::Logger;
use etch_tls::LastGood;
use rustls::ClientConfig;

/// The files of `--auto-join-cert`, `--auto-join-key` and `--auto-join-cacert`. Each connection loads them again on a
/// background thread. While they are unusable, the last usable contents stay in use.
#[derive(Clone, Default)]
pub struct CallerTls {
    pub(super) settings: Tls,
    last_good: Arc<LastGood<Arc<ClientConfig>>>,
}

impl CallerTls {
    /// Loads the files, if the process joins by itself.
    ///
    /// # Errors
    /// A certificate or key cannot be used, or a thread cannot be started.
    pub fn load(config: &Config, log: &Logger) -> anyhow::Result<Self> {
        let flags = &config.auto_join;
        let mut tls = Tls::new();
        if !flags.cert.is_empty() {
            tls = tls.identity_files(&flags.cert, &flags.key);
        }
        if !flags.cacert.is_empty() {
            tls = tls.ca_file(&flags.cacert);
        } else if config.client_tls.is_self_signed() {
            tls = tls.dangerously_skip_verify();
        }
        if tls == Tls::new() || !config.mode().joins_by_itself() {
            return Ok(Self::default());
        }
        let last_good = Arc::<LastGood<_>>::default();
        let (kept, log) = (Arc::clone(&last_good), log.clone());
        let settings = tls.in_background(move |tls| {
            kept.or_last(tls.load(), |why| {
                log_warn!(log, "failed to reload TLS files for member calls; those of before are kept", "error" => why);
            })
        });
        Ok(Self { settings: settings.map_err(unusable)?, last_good })
    }

    /// Checks that the files can be used now, as a process that restarts must use them.
    pub(super) async fn check(&self) -> anyhow::Result<()> {
        if self.settings != Tls::new() {
            self.settings.reload().await.map_err(unusable)?;
        }
        self.last_good.failure().map_or(Ok(()), |why| Err(unusable(why)))
    }
}

fn unusable(why: impl std::fmt::Display) -> anyhow::Error {
    anyhow!("TLS for member calls: {why}")
}
