//! Checks the flags of the optional Cargo features.

use etch_config::Config;

/// Refuses the flag of a feature that is left out, and checks the archive's URL, key and credentials.
///
/// `--check-config` takes the `AWS_*` and `OTEL_*` variables from `env`. A server, even an embedded
/// server, takes them from its process.
#[cfg_attr(not(any(feature = "archive", feature = "tracing")), allow(unused_variables))]
pub fn check_features(config: &Config, env: &[(String, String)]) -> anyhow::Result<()> {
    for (flag, is_given, feature, is_built) in [
        ("--archive-url", config.archive.has_url(), "archive", cfg!(feature = "archive")),
        ("--enable-pprof", config.enable_pprof, "pprof", cfg!(feature = "pprof")),
        (
            "--enable-distributed-tracing",
            config.tracing.enable,
            "tracing",
            cfg!(feature = "tracing"),
        ),
    ] {
        if is_given && !is_built {
            anyhow::bail!("{flag} needs the Cargo feature \"{feature}\" of etch-server");
        }
    }
    #[cfg(feature = "archive")]
    if config.archive.has_url() {
        use etch_archive_store::Access;
        let store = &config.archive.store;
        if config.check_config {
            Access::with_variables(store, env)?;
        } else {
            Access::new(store)?;
        }
    }
    // A start only warns of these settings.
    #[cfg(feature = "tracing")]
    if config.check_config && config.tracing.enable {
        crate::traces::export::check(&config.tracing, env)?;
    }
    Ok(())
}

#[cfg(all(test, feature = "tracing"))]
mod tests {
    use super::*;

    #[test]
    fn an_unusable_collector_fails_the_check_but_not_the_start() {
        for check_config in [false, true] {
            let mut config = Config { check_config, ..Config::default() };
            (config.tracing.enable, config.tracing.address) = (true, "https://127.0.0.1:1".into());
            assert_eq!(check_features(&config, &[]).is_err(), check_config);
        }
    }
}
