//! The global flags, and the command `options`, which lists them.

use etch_cli::{Command, Failure, Flag, Matches, flag_usages};

use crate::display::print;
use crate::groups;

const SECOND: i64 = 1_000_000_000;

/// The valid values of `--write-out`.
const FORMATS: &[&str] = &["fields", "json", "protobuf", "simple", "table"];

/// Returns the definition of the `options` command.
pub fn command() -> Command {
    Command::new("options", "Show the global command-line flags", run).group(groups::UTILITY)
}

fn run(matches: &Matches) -> Result<(), Failure> {
    let mut flags = global_flags();
    flags.retain(|flag| !flag.own || matches.program.name != "etcdctl");
    let flags = flag_usages(&flags);
    let said = format!("The following options can be passed to any command:\n\n{flags}");
    print(said.as_bytes())
}

/// Returns the global flags, which every command accepts.
pub fn global_flags() -> Vec<Flag> {
    vec![
        Flag::list("endpoints", &["127.0.0.1:2379"], "gRPC endpoints"),
        Flag::switch("debug", "enable client-side debug logging"),
        Flag::text(
            "write-out",
            "simple",
            "set the output format (fields, json, protobuf, simple, table)",
        )
        .short('w')
        .values(FORMATS),
        Flag::switch("hex", "print byte strings as hex encoded strings"),
        Flag::duration("dial-timeout", 2 * SECOND, "dial timeout for client connections"),
        Flag::duration(
            "command-timeout",
            5 * SECOND,
            "timeout for short running command (excluding dial timeout)",
        ),
        Flag::duration("keepalive-time", 2 * SECOND, "keepalive time for client connections"),
        Flag::duration("keepalive-timeout", 6 * SECOND, "keepalive timeout for client connections"),
        Flag::int(
            "max-request-bytes",
            0,
            "client-side request send limit in bytes (if 0, it defaults to 2.0 MiB (2 * 1024 * 1024).)",
        ).with_units(),
        Flag::int(
            "max-recv-bytes",
            0,
            "client-side response receive limit in bytes (if 0, it defaults to \"math.MaxInt32\")",
        ).with_units(),
        Flag::switch_with(
            "insecure-transport",
            true,
            "disable transport security for client connections",
        ),
        Flag::switch_with(
            "insecure-discovery",
            true,
            "accept insecure SRV records describing cluster endpoints",
        ),
        Flag::switch(
            "insecure-skip-tls-verify",
            "skip server certificate verification (CAUTION: this option should be enabled only for testing purposes)",
        ),
        Flag::text("certs-dir", "", "directory of a user or member, made by etch certs; replaces --cacert, --cert and --key, and can name the endpoints").own(),
        Flag::text("cert", "", "identify secure client using this TLS certificate file"),
        Flag::text("key", "", "identify secure client using this TLS key file"),
        Flag::text(
            "cacert",
            "",
            "verify certificates of TLS-enabled secure servers using this CA bundle",
        ),
        Flag::text(
            "auth-jwt-token",
            "",
            "JWT token used for authentication (if this option is used, --user and --password should not be set)",
        ),
        Flag::text(
            "user",
            "",
            "username[:password] for authentication (prompt if password is not supplied)",
        ),
        Flag::text(
            "password",
            "",
            "password for authentication (if this option is used, --user option shouldn't include password)",
        ),
        Flag::text(
            "discovery-srv",
            "",
            "domain name to query for SRV records describing cluster endpoints",
        )
        .short('d'),
        Flag::text("discovery-srv-name", "", "service name to query when using DNS discovery"),
    ]
}

/// Returns `true` if `name` is a global flag.
pub fn is_global(name: &str) -> bool {
    global_flags().iter().any(|flag| flag.name == name)
}
