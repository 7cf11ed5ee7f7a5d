//! Checks the flags of the optional Cargo features.

use etch_config::Config;

/// Refuses the flag of a feature that is left out, and checks the archive's URL, key and credentials.
pub fn check_features(config: &Config) -> anyhow::Result<()> {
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
        etch_archive_store::Access::new(&config.archive.store)?;
    }
    Ok(())
}
