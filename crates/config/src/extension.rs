//! Handles the environment variables and configuration file keys that etcd 3.7 ignores: those of
//! etch's own flags and of flags that etcd has removed.
//!
//! A member that etcd starts must also start with etch, so an invalid value is ignored with a
//! warning. On the command line, where etcd refuses these flags, an invalid value is an error.
//! `unapplied` has the further consequences for etch's own settings.

use crate::Config;
use crate::table::Flag;
use crate::unapplied::Cause;

/// Applies `set` to `config` and returns `true`. If `set` fails or makes the configuration invalid,
/// only records that `flag` is not applied. `name` is the environment variable or file key.
///
/// Call this after reading etcd's own settings, because the value is validated together with them.
pub(super) fn try_set(
    config: &mut Config,
    flag: &Flag,
    name: &str,
    set: impl FnOnce(&mut Config) -> anyhow::Result<()>,
) -> bool {
    let mut changed = config.clone();
    let error = set(&mut changed).err().or_else(|| {
        // Do not blame this setting if the configuration was already invalid.
        changed.check_extensions().err().filter(|_| config.check_extensions().is_ok())
    });
    let Some(error) = error else {
        *config = changed;
        return true;
    };
    config.ignore(flag.name, name, Cause::Invalid, error.to_string());
    false
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::former::FORMER;
    use crate::loaded::Loaded;
    use crate::tests::{config, run, run_with_file};
    use crate::{parse, table};

    /// Values that cannot be parsed, and values that fail a later check.
    const INVALID: &[(&str, &str)] = &[
        ("memory-limit", "lots"),
        ("usage-depth", "-1"),
        ("avoid-leadership", "maybe"),
        ("access-log", "/nonexistent/access.log"),
        ("access-log-sample", "0"),
        ("listen-console-urls", "2381"),
        ("listen-console-urls", "http://db1:2381"),
        ("experimental-compact-hash-check-enabled", "maybe"),
        ("experimental-compact-hash-check-time", "0s"),
        ("experimental-enable-lease-checkpoint-persist", "true"),
        ("experimental-watch-progress-notify-interval", "soon"),
    ];

    #[test]
    fn an_invalid_value_is_ignored_with_a_warning_except_on_the_command_line() {
        for (flag, value) in INVALID {
            let variable = parse::variable(flag);
            for (name, (loaded, notes)) in [
                (variable.as_str(), run(&[], &[(&variable, value)])),
                (*flag, run_with_file(&[], &format!("{flag}: {value}\n"))),
            ] {
                let Loaded::Serve(config, _) = loaded else { panic!("{name}: {loaded:?}") };
                let rest = Config { config_file: String::new(), unapplied: Vec::new(), ..*config };
                assert_eq!(rest, Config::default());
                assert!(notes.iter().any(|note| note.text("setting") == name), "{notes:?}");
            }
            let loaded = run(&[&format!("--{flag}={value}")], &[]).0;
            assert!(!matches!(loaded, Loaded::Serve(..)), "--{flag}");
        }
    }

    #[test]
    fn a_console_that_would_bypass_client_certificates_is_not_served() {
        let file = "listen-console-urls: http://127.0.0.1:1\n\
                    client-transport-security: {client-cert-auth: true}\n";
        let loaded = run_with_file(&[], file).0;
        assert!(matches!(loaded, Loaded::Serve(c, _) if c.listen_console_urls.is_empty()));
        let env =
            [("ETCD_LISTEN_CONSOLE_URLS", "http://127.0.0.1:1"), ("ETCD_TRUSTED_CA_FILE", "ca")];
        assert_eq!(config(&[], &env).listen_console_urls, []);
    }

    #[test]
    fn the_flag_overrides_its_variable() {
        assert_eq!(config(&["--usage-depth=3"], &[("ETCD_USAGE_DEPTH", "4")]).usage_depth, 3);
    }

    #[test]
    fn an_invalid_limits_file_is_kept_for_a_reload_and_no_variable_asks_for_a_check() {
        let env = [("ETCD_LIMITS_FILE", "/nonexistent"), ("ETCD_CHECK_CONFIG", "true")];
        assert_eq!(config(&[], &env).limits_file, "/nonexistent");
        assert!(matches!(run_with_file(&[], "check-config: true").0, Loaded::Serve(..)));
    }

    #[test]
    fn the_flags_that_etcd_lacks_are_declared_as_such() {
        let etcds: Vec<&str> = include_str!("testdata/flags.txt").lines().collect();
        for flag in table::GROUPS.iter().flat_map(|(_, flags)| *flags).chain(FORMER) {
            let is_in_etcd = etcds.contains(&flag.name);
            assert_eq!(flag.is_in_etcd, is_in_etcd, "--{}: `flag` or `own`?", flag.name);
        }
    }
}
