//! Lets the server's own code judge the settings for the target etch.

use std::collections::BTreeSet;

use etch_config::{Config, Consequence};
use etch_state::version::ETCD;

use super::finding::{Finding, Severity, Target};
use super::flags;
use super::settings::{Form, Setting, Settings};

/// Stands for the value of a variable that a shell, systemd or Kubernetes expands.
const PLACEHOLDER: &str = "127.0.0.254";

/// The data directory that etch's service sets before it reads its environment file.
pub const SERVICE_DIR: &str = "/var/lib/etcd";

/// Flags that start no server, and so belong to other commands of the file.
const ACTIONS: [&str; 4] = ["help", "version", "check-config", "env-file"];

/// Adds the server's findings to `out`, and returns its configuration if that is valid.
pub fn check(settings: &Settings, targets: &[Target], out: &mut Vec<Finding>) -> Option<Config> {
    let given = Given::new(settings);
    let (config, findings) = etch_config::judge(&given.args, &given.env, settings.file.as_ref());
    for found in findings.iter().filter(|found| !found.message.contains(PLACEHOLDER)) {
        let (severity, effect) = match (found.consequence, given.is_certain) {
            (Consequence::Hint, _) => continue,
            (Consequence::Unchecked, _) => (Severity::Warning, "needs that file where it runs"),
            (Consequence::Refusal, true) => (Severity::Error, "does not start"),
            (Consequence::Refusal, false) => {
                (Severity::Warning, "does not start, if it gets exactly these settings")
            }
            (_, false) => (Severity::Note, "starts without it, if it gets exactly these settings"),
            (Consequence::Ignored, true) => (Severity::Warning, "starts without it"),
            (Consequence::NoCluster, true) => {
                (Severity::Warning, "starts without it, and creates no new cluster")
            }
        };
        let is_demand =
            found.flag.ends_with("client-cert-auth") && found.consequence == Consequence::Refusal;
        let code = if is_demand { "cert-demand" } else { "setting" };
        let finding = Finding::new(code, &found.message, "correct the settings");
        out.push(finding.on(targets, |target| match target {
            Target::Etch => Some((severity, effect)),
            Target::Etcd(_) => {
                (is_demand && given.is_certain).then_some((
                    Severity::Warning,
                    "admits clients that the setting should keep out",
                ))
            }
        }));
    }
    if !given.unchecked.is_empty() {
        let lines: Vec<String> = given.unchecked.iter().map(usize::to_string).collect();
        let what = format!("these lines were not checked completely: {}", lines.join(", "));
        let action = "run `etch --check-config` with the settings that the server gets";
        let effect = "does not have a flag of these lines, or gets its value from a variable";
        out.push(
            Finding::new("unchecked-settings", what, action)
                .on(targets, |target| (target == Target::Etch).then_some((Severity::Note, effect))),
        );
    }
    config
}

/// The flags and variables of a file, as the server would get them.
#[derive(Default)]
struct Given {
    args: Vec<String>,
    env: Vec<(String, String)>,
    /// The lines of the settings that are left out, or have a placeholder. Their names are not shown,
    /// because a password that begins with a dash looks like a flag.
    unchecked: BTreeSet<usize>,
    /// Whether the file shows all settings of the server, and only those.
    is_certain: bool,
}

impl Given {
    fn new(settings: &Settings) -> Self {
        let mut given = Self { is_certain: !settings.unit.has_other_files(), ..Self::default() };
        let is_of_service = settings.file.as_ref().is_some_and(|file| file.is_environment);
        if is_of_service && settings.find("data-dir").is_none() {
            given.env.push(("ETCD_DATA_DIR".into(), SERVICE_DIR.into()));
        }
        for setting in settings.list.iter().filter(|it| !ACTIONS.contains(&it.name.as_str())) {
            match setting.form {
                Form::Flag if !flags::has_flag(Target::Etch, &setting.name) => {
                    // A flag that etcd has removed has its own finding. Other flags may belong to
                    // other programs.
                    if flags::has_flag(Target::Etcd(ETCD.minor), &setting.name) {
                        given.unchecked.insert(setting.line);
                    }
                }
                Form::Flag => given.add(setting, settings),
                Form::Variable if !is_of_service => given.add(setting, settings),
                // The server's code reads these from the file.
                Form::Variable | Form::Key(_) => {}
            }
        }
        given
    }

    fn add(&mut self, setting: &Setting, settings: &Settings) {
        let accepts = |arg: String| etch_config::read(&[arg], None).is_ok();
        let (name, mut value) = (&setting.name, setting.value.clone());
        // A flag with the name of a variable may belong to another program, such as `docker run`.
        let is_twin = |other: &Setting| other.name == *name && other.form != setting.form;
        // A manifest can take the value of a variable from another object.
        let is_missing = value.is_empty() && setting.form == Form::Variable;
        self.is_certain &= !is_missing && !settings.list.iter().any(is_twin);
        if value.contains(['$', '%']) {
            self.is_certain = false;
            self.unchecked.insert(setting.line);
            value = match (name.ends_with("-urls"), value.contains("https:")) {
                (true, true) => format!("https://{PLACEHOLDER}:1"),
                (true, false) => format!("http://{PLACEHOLDER}:1"),
                (false, _) => PLACEHOLDER.into(),
            };
            if !accepts(format!("--{name}={value}")) {
                return;
            }
        }
        if setting.form == Form::Variable {
            let name = setting.shown();
            self.env.retain(|(earlier, _)| *earlier != name);
            self.env.push((name, value));
        } else if accepts(format!("--{name}")) {
            // The word after a switch is not its value.
            self.args.push(format!("--{name}={}", setting.is_on()));
        } else {
            self.args.push(format!("--{name}={value}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Severity::{Error, Note, Warning};

    fn worst(text: &str, target: Target) -> Option<Severity> {
        let mut out = Vec::new();
        check(&Settings::parse(text.as_bytes()).unwrap(), &[target], &mut out);
        out.iter().filter_map(Finding::severity).max()
    }

    #[test]
    fn a_demand_without_effect_is_found() {
        let flags =
            "etcd --listen-peer-urls=https://0.0.0.0:1 --peer-cert-file=c --peer-client-cert-auth";
        let file = "listen-client-urls: https://0.0.0.0:1\nclient-cert-auth: true\n";
        for (text, severity) in [
            (flags.to_owned(), Some(Error)),
            (format!("{flags} --peer-trusted-ca-file=ca"), None),
            (format!("{flags} --peer-trusted-ca-file=$CA"), Some(Note)),
            (flags.replace("0.0.0.0", "$(POD_IP)"), Some(Warning)),
            (format!("{flags}=false"), None),
            (file.to_owned(), Some(Error)),
        ] {
            assert_eq!(worst(&text, Target::Etch), severity, "{text}");
            let of_etcd = (severity == Some(Error)).then_some(Warning);
            assert_eq!(worst(&text, Target::Etcd(7)), of_etcd, "{text}");
        }
    }

    #[test]
    fn what_only_the_servers_machine_knows_is_no_error() {
        let pod =
            "kind: Pod\nargs:\n- --listen-client-urls=https://0.0.0.0:2379\n- --certs-dir=/none\n";
        for (text, severity) in [
            (format!("{pod}- --auto-join-file=/none/list\n- --access-log=/none/log\n"), None),
            (format!("{pod}- --advertise-client-urls=$(URL)\n- --max-wals=$(N)\n"), Some(Note)),
            (format!("{pod}- --auto-join-file=/none\n- --limits-file=/none\n"), Some(Warning)),
            (format!("{pod}- --auto-join-file=/none\n- --force-new-cluster\n"), Some(Error)),
            ("etcd --config-file=/none".into(), None),
            ("ETCD_REPLICA_OF=http://a:1\nETCD_AUTO_JOIN_PASSWORD_FILE=/none".into(), None),
            ("docker run --rm etcd --pre-vote > log; etcd --version".into(), Some(Note)),
            ("docker run --name a -e ETCD_NAME=b etcd".into(), Some(Warning)),
        ] {
            assert_eq!(worst(&text, Target::Etch), severity, "{text}");
        }
    }
}
