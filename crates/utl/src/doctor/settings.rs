//! Extracts a server's settings from etcd's configuration file, or from any other file with its
//! flags or `ETCD_*` variables, such as a pod manifest, a systemd unit or `/etc/default/etcd`.

use std::fs;
use std::path::Path;
use std::rc::Rc;

use anyhow::anyhow;
use etch_cli::Failure;
use etch_config::SettingsFile;
use etch_config::yaml::{Key, Node, Value, scalar};
use etch_gotext as go;

use super::unit::{DropIn, Unit, drop_ins};
use crate::failed;

/// Top-level YAML keys that identify a Kubernetes manifest or Compose file, as opposed to an etcd
/// configuration file.
const OTHERS: &[&str] = &["apiVersion", "kind", "services"];

/// How a setting is passed to the server. This determines how an unknown setting is treated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Form {
    /// A key of etcd's configuration file.
    Key(Shape),
    /// An environment variable.
    Variable,
    /// A flag of the command line.
    Flag,
}

/// How the value of a key is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shape {
    /// A single value without quotes.
    Plain,
    /// A single value that is marked as a string.
    Quoted,
    List,
    /// No value, or a nested section.
    Other,
}

/// One setting.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Setting {
    /// The flag's name, or the key. A key in a nested section has the form `section.key`.
    pub name: String,
    pub value: String,
    pub line: usize,
    pub form: Form,
}

impl Setting {
    /// Returns the setting's name as it is spelled in the file.
    pub fn shown(&self) -> String {
        match self.form {
            Form::Key(_) => self.name.clone(),
            Form::Variable => format!("ETCD_{}", self.name.to_uppercase().replace('-', "_")),
            Form::Flag => format!("--{}", self.name),
        }
    }

    /// Returns the setting's line and name, for a finding.
    pub fn place(&self) -> String {
        format!("line {}: {}", self.line, self.shown())
    }

    /// Returns whether the setting is a key of etcd's configuration file.
    pub fn is_key(&self) -> bool {
        matches!(self.form, Form::Key(_))
    }

    /// Returns whether this boolean setting is enabled. A missing value means true only for a flag.
    pub fn is_on(&self) -> bool {
        match self.form {
            Form::Flag => scalar::boolean(&self.value) != Some(false),
            Form::Key(_) | Form::Variable => scalar::boolean(&self.value) == Some(true),
        }
    }
}

/// All settings of a file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    pub list: Vec<Setting>,
    /// Whether a file was given. A file without settings leaves all of them at their defaults.
    pub is_given: bool,
    /// Whether the file sets `DAEMON_ARGS`, whose flags only Debian's service passes to etcd.
    pub has_daemon_args: bool,
    /// The directives of systemd, if the file is a unit.
    pub unit: Unit,
    /// The file, if the server reads it as it is: a configuration file or an environment file.
    pub file: Option<SettingsFile>,
}

impl Settings {
    /// Reads the settings from the file at `path`. An empty `path` yields no settings.
    ///
    /// # Errors
    /// The file cannot be read, or no setting of etcd is in it.
    pub fn read(path: &str) -> Result<Self, Failure> {
        if path.is_empty() {
            return Ok(Self::default());
        }
        let bytes =
            fs::read(path).map_err(|e| failed(go::io_error("open", Path::new(path), &e)))?;
        Self::parse_with(path, &bytes, &drop_ins(path)?)
            .map_err(|why| failed(format!("{path}{why}")))
    }

    #[cfg(test)]
    pub fn parse(bytes: &[u8]) -> anyhow::Result<Self> {
        Self::parse_with("file", bytes, &[])
    }

    /// Parses the contents of a file, which has `drop_ins` if it is a unit.
    pub fn parse_with(path: &str, bytes: &[u8], drop_ins: &[DropIn]) -> anyhow::Result<Self> {
        let file = |is_environment| {
            Some(SettingsFile { path: path.into(), bytes: bytes.into(), is_environment })
        };
        let lossy = String::from_utf8_lossy(bytes);
        let has_daemon_args =
            lossy.lines().any(|line| line.trim_start().starts_with("DAEMON_ARGS="));
        let given = Self { is_given: true, has_daemon_args, ..Self::default() };
        if let Some(list) = environment(&lossy) {
            return Ok(Self { list, file: file(true), ..given });
        }
        let place = |e: etch_config::yaml::Invalid| anyhow!(":{}: {}", e.line, e.why);
        let text = etch_config::yaml::decode(bytes).map_err(place)?;
        let root = etch_config::yaml::parse(&text).map_err(place);
        if let Ok(Value::Keys(keys)) = root.as_ref().map(|root| &root.value)
            && !keys.iter().any(|(key, _)| OTHERS.contains(&key.text.as_str()))
        {
            return Ok(Self { list: flatten("", keys), file: file(false), ..given });
        }
        let list = scan(&text);
        let unit = Unit::parse(&text, drop_ins);
        match (
            list.is_empty() && unit == Unit::default(),
            root.map(|root| matches!(root.value, Value::Null)),
        ) {
            // An empty file is valid: it leaves all settings at their defaults.
            (false, _) | (true, Ok(true)) => Ok(Self { list, unit, ..given }),
            (true, Err(why)) => Err(why),
            (true, Ok(false)) => Err(anyhow!(": the file has no setting of etcd")),
        }
    }

    /// Returns the value of the last occurrence of a setting, unless that value is empty.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.find(name).map(|setting| setting.value.as_str())
    }

    /// Returns the last occurrence of a setting, unless its value is empty.
    pub fn find(&self, name: &str) -> Option<&Setting> {
        let found = self.list.iter().rev().find(|setting| setting.name == name);
        found.filter(|setting| !setting.value.is_empty())
    }

    /// Returns a setting's value as an integer.
    pub fn number(&self, name: &str) -> Option<i64> {
        scalar::integer(self.get(name)?)?.try_into().ok()
    }

    /// Returns a setting's value as a size in bytes.
    pub fn size(&self, name: &str) -> Option<i64> {
        scalar::size(self.get(name)?)?.try_into().ok()
    }
}

/// Returns the settings of an environment file, with the flags in variables such as `DAEMON_ARGS`.
/// Returns `None` for a script, the lines of a unit, or another format.
fn environment(text: &str) -> Option<Vec<Setting>> {
    let contents = etch_config::parse_env_file(text.as_bytes());
    if contents.is_other_format() || text.starts_with("#!") {
        return None;
    }
    let mut list = Vec::new();
    for assignment in contents.assignments {
        let (line, value) = (assignment.line, assignment.value);
        match assignment.name.strip_prefix("ETCD_") {
            _ if ["ExecStart", "Environment"].contains(&assignment.name.as_str()) => return None,
            Some(name) if !value.starts_with("--") => {
                let name = name.to_lowercase().replace('_', "-");
                list.push(Setting { name, value, line, form: Form::Variable });
            }
            _ => list.extend(scan(&value).into_iter().map(|flag| Setting { line, ..flag })),
        }
    }
    Some(list)
}

/// Returns a setting for each key, including the keys of nested sections.
fn flatten(prefix: &str, keys: &[(Key, Rc<Node>)]) -> Vec<Setting> {
    let mut list = Vec::new();
    for (key, node) in keys {
        let name = format!("{prefix}{}", key.text.to_lowercase());
        let (value, shape) = match &node.value {
            Value::Scalar(text) if node.is_text => (text.clone(), Shape::Quoted),
            Value::Scalar(text) => (text.clone(), Shape::Plain),
            Value::List(_) => (String::new(), Shape::List),
            Value::Null | Value::Keys(_) => (String::new(), Shape::Other),
        };
        list.push(Setting { name: name.clone(), value, line: key.line, form: Form::Key(shape) });
        if let Value::Keys(inner) = &node.value
            && etch_config::in_etcd::is_section(&name)
        {
            list.extend(flatten(&format!("{name}."), inner));
        }
    }
    list
}

/// Finds flags and `ETCD_*` variables in arbitrary text, skipping comment lines.
pub fn scan(text: &str) -> Vec<Setting> {
    let mut found: Vec<Setting> = Vec::new();
    // Whether the last setting had no `=`. Its value is then the next word, even on the next line.
    let mut waits = false;
    for (line, content) in text.lines().enumerate().map(|(at, line)| (at + 1, line.trim_start())) {
        if content.starts_with(['#', ';']) {
            continue;
        }
        waits &= found.last().is_some_and(|last| last.line + 1 == line);
        for word in words(content) {
            let Some((form, name, value)) = named(&word) else {
                // Skip the `value:` key of a Kubernetes `env` item. Any other word that ends with a
                // colon is the next YAML key, not a value.
                if word == "value:" {
                    continue;
                }
                if let Some(last) = found.last_mut()
                    && waits
                    && !word.ends_with(':')
                {
                    word.clone_into(&mut last.value);
                }
                waits = false;
                continue;
            };
            waits = !word.contains('=');
            found.push(Setting { name, value: value.to_owned(), line, form });
        }
    }
    found
}

/// Parses a word as a flag or an `ETCD_*` variable, which may follow `Environment=`. Returns the
/// form, flag name and value.
fn named(word: &str) -> Option<(Form, String, &str)> {
    if let Some((name, value)) = flag(word) {
        return Some((Form::Flag, name.to_owned(), value));
    }
    let (before, variable) = word.split_once("ETCD_")?;
    let (name, value) = variable.split_once('=').unwrap_or((variable, ""));
    let is_set = before.is_empty() || before.ends_with('=');
    is_set.then(|| (Form::Variable, name.to_lowercase().replace('_', "-"), value))
}

/// Parses a word as a flag, and returns its name and value. The flag may start a variable's value,
/// as in `DAEMON_ARGS=--name`.
///
/// etcd also accepts a single dash. Short names after a single dash are ignored, because they
/// belong to other programs.
fn flag(word: &str) -> Option<(&str, &str)> {
    const SHORTEST: usize = 4;
    let is_name = |c: char| c.is_ascii_alphanumeric() || c == '_';
    let word = match word.split_once('=') {
        Some((name, flags)) if flags.starts_with("--") && name.chars().all(is_name) => flags,
        _ => word,
    };
    let (dashes, flag) = match word.strip_prefix("--") {
        Some(flag) => (2, flag),
        None => (1, word.strip_prefix('-')?),
    };
    let (name, value) = flag.split_once('=').unwrap_or((flag, ""));
    let is_flag = name.starts_with(|c: char| c.is_ascii_alphabetic());
    (is_flag && (dashes == 2 || name.len() >= SHORTEST)).then_some((name, value))
}

/// Splits a line of a shell script, systemd unit or YAML file into words. Quoted text is not split,
/// unless it contains flags and so is a command line itself.
fn words(line: &str) -> Vec<String> {
    let mut out = Vec::new();
    let mut word = String::new();
    let mut quote = None;
    let mut before = ' ';
    let mut rest = line.chars().peekable();
    while let Some(c) = rest.next() {
        let next = rest.peek().copied().unwrap_or(' ');
        let is_quote = |c: char| c == '"' || c == '\'';
        match quote {
            Some(open) if c == open => quote = None,
            Some(_) => word.push(c),
            None if is_quote(c) => quote = Some(c),
            // These brackets enclose a URL's host, not a list.
            None if c == '[' && word.ends_with("://") => word.push(c),
            None if c == ']' && word.rfind('[') > word.rfind(']') => word.push(c),
            None if c.is_whitespace() || "[]".contains(c) => out.push(std::mem::take(&mut word)),
            // This comma separates list items. Other commas are part of a value.
            None if c == ',' && (is_quote(before) || is_quote(next) || next == '-') => {
                out.push(std::mem::take(&mut word));
            }
            None => word.push(c),
        }
        before = c;
    }
    out.push(word);
    let whole = |word: String| match word.split_whitespace().any(|part| flag(part).is_some()) {
        true if word.contains(char::is_whitespace) => words(&word),
        _ => vec![word.trim_end_matches(',').to_owned()],
    };
    // Drop YAML list markers and line continuations.
    let is_word = |word: &String| !matches!(word.as_str(), "" | "-" | "\\");
    out.into_iter().flat_map(whole).filter(is_word).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Vec<(String, String, usize)> {
        let settings = Settings::parse(text.as_bytes()).unwrap_or_else(|e| panic!("{text:?}{e}"));
        settings.list.iter().map(|s| (s.shown(), s.value.clone(), s.line)).collect()
    }

    fn want(list: &[(&str, &str, usize)]) -> Vec<(String, String, usize)> {
        list.iter().map(|(name, value, line)| ((*name).into(), (*value).into(), *line)).collect()
    }

    #[test]
    fn every_file_that_etcd_is_started_with_is_read() {
        let yaml =
            "# etcd\nname: m1\nenable-v2: true\nclient-transport-security:\n  auto-tls: true\n";
        let found = [
            ("name", "m1", 2),
            ("enable-v2", "true", 3),
            ("client-transport-security", "", 4),
            ("client-transport-security.auto-tls", "true", 5),
        ];
        assert_eq!(read(yaml), want(&found));

        let pod = "apiVersion: v1\nkind: Pod\nspec:\n  containers:\n  - command:\n    - etcd\n    - --name=m1\n    \
                   - --snapshot-count\n    - \"10000\"\n    # - --debug\n    - --pre-vote\n    image: etcd:3.5\n    \
                   env:\n    - name: ETCD_MAX_WALS\n      value: \"3\"\n";
        let found = [
            ("--name", "m1", 7),
            ("--snapshot-count", "10000", 8),
            ("--pre-vote", "", 11),
            ("ETCD_MAX_WALS", "3", 14),
        ];
        assert_eq!(read(pod), want(&found));

        let unit = "[Unit]\nDescription=etcd\n[Service]\nEnvironment=\"ETCD_NAME=m1\" ETCD_ENABLE_V2=true\n\
                    ExecStart=/usr/bin/etcd --data-dir /d \\\n  --proxy off --initial-cluster 'a=http://h:1'\n";
        let found = [
            ("ETCD_NAME", "m1", 4),
            ("ETCD_ENABLE_V2", "true", 4),
            ("--data-dir", "/d", 5),
            ("--proxy", "off", 6),
            ("--initial-cluster", "a=http://h:1", 6),
        ];
        assert_eq!(read(unit), want(&found));
        assert_eq!(read("ETCD_NAME=\"m1\"\n"), want(&[("ETCD_NAME", "m1", 1)]));
        assert_eq!(read("command: x\nservices: [etcd, --name, a]\n"), want(&[("--name", "a", 2)]));
    }

    #[test]
    fn command_lines_are_found_wherever_they_are() {
        for text in [
            "command: x\nservices: [\"etcd\",\"--enable-v2=true\",\"--name\",\"a\"]",
            "DAEMON_ARGS=\"--enable-v2=true --name a\"",
            "OPTIONS='--enable-v2=true --name=a'",
            "sh -c \"exec etcd --enable-v2=true --name a\"",
            "ExecStart=/usr/bin/etcd -enable-v2=true -name a",
        ] {
            let found = read(text).into_iter().map(|(name, value, _)| (name, value));
            let want = [("--enable-v2", "true"), ("--name", "a")];
            let want = want.map(|(name, value)| (name.to_owned(), value.to_owned()));
            assert_eq!(found.collect::<Vec<_>>(), want, "{text}");
        }
        let cluster = "--initial-cluster a=http://h:1,b=http://h:2";
        assert_eq!(read(cluster), want(&[("--initial-cluster", "a=http://h:1,b=http://h:2", 1)]));
    }

    #[test]
    fn values_are_read_as_etcd_reads_them() {
        let is_on = |text: &str| {
            let settings = Settings::parse(text.as_bytes()).unwrap();
            settings.list.last().is_some_and(Setting::is_on)
        };
        assert!(is_on("force-new-cluster: True") && is_on("etcd --force-new-cluster"));
        assert!(is_on("ETCD_FORCE_NEW_CLUSTER=1"));
        for text in [
            "force-new-cluster: False",
            "force-new-cluster:",
            "ETCD_FORCE_NEW_CLUSTER=",
            "etcd --force-new-cluster=F",
        ] {
            assert!(!is_on(text), "{text}");
        }
        let settings = Settings::parse(b"quota-backend-bytes: 8.589934592e+09").unwrap();
        assert_eq!(settings.size("quota-backend-bytes"), Some(8 << 30));
        assert_eq!(Settings::parse(b"# nothing\n").unwrap().list, []);
    }

    #[test]
    fn a_file_without_settings_is_refused() {
        assert_eq!(
            Settings::parse(b"hello\n").unwrap_err().to_string(),
            ": the file has no setting of etcd"
        );
        let wrong = Settings::parse(b"name: x\nlog: [\n").expect_err("no YAML").to_string();
        assert!(wrong.starts_with(":2: "), "{wrong}");
    }
}
