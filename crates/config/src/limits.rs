//! Parses the limits file (`--limits-file`), in YAML or JSON. Error messages name the file and the
//! line. `etch_server` enforces the limits and reloads the file.

use std::collections::HashSet;
use std::fs;

use crate::yaml::{self, Invalid, Key, Node, Value, scalar};
use anyhow::anyhow;
use etch_gotext::os_error_text;

use crate::Network;

/// The content of a valid file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Limits {
    /// The rules, in the order of the file.
    pub rules: Vec<Rule>,
    /// Warnings about probable mistakes. Each begins with the file's path.
    pub warnings: Vec<String>,
}

/// One entry of the file: the requests that it applies to, and their limits on this member.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rule {
    /// The rule's unique name, for errors and metrics.
    pub name: String,
    /// Whether the file gives no name, so that `name` is generated from the rule's user,
    /// certificate, address and prefix.
    pub is_unnamed: bool,
    /// Matches the requests of this user.
    pub user: Option<String>,
    /// Matches connections whose client certificate has this common name.
    pub certificate: Option<String>,
    /// Matches connections from this address or network.
    pub address: Option<Network>,
    /// Matches requests for keys with this prefix.
    pub prefix: Option<String>,
    /// The maximum number of requests per second.
    pub requests: Option<u64>,
    /// The maximum number of request and response bytes per second.
    pub bytes: Option<u64>,
    /// The maximum number of concurrent large range requests.
    pub large_ranges: Option<u64>,
    /// The maximum number of concurrent watchers.
    pub watchers: Option<u64>,
    /// Bytes that the prefix may take in the database, with all versions of its keys.
    pub stored: Option<u64>,
}

const KEYS: &str = "name, user, certificate, address, prefix, requests-per-second, \
                    bytes-per-second, large-ranges, watchers, stored-bytes";

/// Reads the bytes of the file at `path`.
pub fn read(path: &str) -> anyhow::Result<Vec<u8>> {
    fs::read(path).map_err(|error| anyhow!("open {path}: {}", os_error_text(&error)))
}

/// Parses the content of a limits file. `path` is used only in messages.
pub fn parse(path: &str, bytes: &[u8]) -> anyhow::Result<Limits> {
    let located = |Invalid { line, why }| format!("{path}:{line}: {why}");
    let mut ignored = Vec::new();
    let rules = rules(bytes, &mut ignored).map_err(|invalid| anyhow!(located(invalid)))?;
    let mut warnings: Vec<String> = ignored.into_iter().map(located).collect();
    if rules.is_empty() {
        warnings.push(format!("{path}: the limits file has no limits: no request is limited"));
    }
    Ok(Limits { rules, warnings })
}

/// Reads and parses the file at `path`.
pub(super) fn load(path: &str) -> anyhow::Result<Limits> {
    parse(path, &read(path)?)
}

fn invalid(line: usize, why: impl Into<String>) -> Invalid {
    Invalid { line, why: why.into() }
}

/// Returns a warning if the key occurs twice in its YAML mapping, which happens when the `-`
/// between two rules is forgotten.
fn duplicate(key: &Key) -> Option<Invalid> {
    let why =
        format!("`{}` is also in line {}, which is ignored", key.text, key.duplicate.as_ref()?.0);
    Some(invalid(key.line, why))
}

fn rules(bytes: &[u8], ignored: &mut Vec<Invalid>) -> Result<Vec<Rule>, Invalid> {
    let text = yaml::decode(bytes)?;
    let mut documents = yaml::documents(&text);
    let Some(root) = documents.next().transpose()? else { return Ok(Vec::new()) };
    // An error would turn off the limits above that line too.
    let rest = documents.find_map(|document| match document {
        Ok(node) => (!matches!(node.value, Value::Null)).then_some(node.line),
        Err(error) => Some(error.line),
    });
    let why = "the rest of the file is ignored: check the indentation, and remove any `---`";
    ignored.extend(rest.map(|line| invalid(line, why)));
    let entries = match &root.value {
        // An empty file limits nothing.
        Value::Null => return Ok(Vec::new()),
        Value::Keys(entries) => entries,
        _ => return Err(invalid(root.line, "expected the key `limits`")),
    };
    let mut rules = Vec::new();
    let mut names = HashSet::new();
    for (key, node) in entries {
        if key.text != "limits" {
            let why = format!("unknown key `{}`; there is `limits`", key.text);
            return Err(invalid(key.line, why));
        }
        ignored.extend(duplicate(key));
        let list = match &node.value {
            Value::Null => continue,
            Value::List(list) => list,
            _ => return Err(invalid(node.line, "limits: expected a list")),
        };
        for node in list {
            let rule = rule(node, ignored)?;
            if !names.insert(rule.name.clone()) {
                let why = format!("there are two limits with the name `{}`", rule.name);
                return Err(invalid(node.line, why));
            }
            rules.push(rule);
        }
    }
    Ok(rules)
}

fn rule(node: &Node, ignored: &mut Vec<Invalid>) -> Result<Rule, Invalid> {
    let Value::Keys(entries) = &node.value else {
        return Err(invalid(node.line, format!("expected a limit with some of the keys {KEYS}")));
    };
    let mut rule = Rule::default();
    for (key, node) in entries {
        ignored.extend(duplicate(key));
        let expected = |what: &str| invalid(node.line, format!("{}: expected {what}", key.text));
        let text = || match &node.value {
            Value::Scalar(text) if !text.is_empty() => Ok(text.clone()),
            _ => Err(expected("a text")),
        };
        let number = || u64::try_from(scalar::size(&text().ok()?)?).ok();
        let example = if key.text.contains("bytes") { "500, 64KiB, 10MB or 1Gi" } else { "500" };
        let amount = || number().ok_or_else(|| expected(&format!("a number, such as {example}")));
        // A rate of 0 would block every request.
        let rate = || match number() {
            Some(rate) if rate > 0 => Ok(rate),
            _ => Err(expected(&format!("a number above 0, such as {example}"))),
        };
        match key.text.as_str() {
            "name" => rule.name = text()?,
            "user" => rule.user = Some(text()?),
            "certificate" => rule.certificate = Some(text()?),
            "address" => {
                let network = text().ok().and_then(|text| Network::parse(&text));
                let what = "an IP address or a network, such as 10.0.0.5 or 10.0.0.0/24";
                rule.address = Some(network.ok_or_else(|| expected(what))?);
            }
            "prefix" => rule.prefix = Some(text()?),
            "requests-per-second" => rule.requests = Some(rate()?),
            "bytes-per-second" => rule.bytes = Some(rate()?),
            "large-ranges" => rule.large_ranges = Some(amount()?),
            "watchers" => rule.watchers = Some(amount()?),
            "stored-bytes" => rule.stored = Some(amount()?),
            other => {
                return Err(invalid(key.line, format!("unknown key `{other}`; there are {KEYS}")));
            }
        }
    }
    if rule.stored.is_some() && rule.prefix.is_none() {
        return Err(invalid(node.line, "stored-bytes needs a prefix: keys belong to no user"));
    }
    let limits = [rule.requests, rule.bytes, rule.large_ranges, rule.watchers, rule.stored];
    if limits.iter().all(Option::is_none) {
        return Err(invalid(
            node.line,
            "this limits nothing: no requests, bytes, ranges or watchers",
        ));
    }
    if rule.name.is_empty() {
        rule.is_unnamed = true;
        rule.name = rule.default_name().ok_or_else(|| {
            invalid(
                node.line,
                "a limit for all clients needs a name; others a user, certificate, address or prefix",
            )
        })?;
    }
    Ok(rule)
}

impl Rule {
    /// Builds a name from what the rule matches, such as `user batch, prefix /jobs/`.
    fn default_name(&self) -> Option<String> {
        let address = self.address.map(|network| network.to_string());
        let parts = [
            ("user", &self.user),
            ("certificate", &self.certificate),
            ("address", &address),
            ("prefix", &self.prefix),
        ];
        let parts =
            parts.iter().filter_map(|(what, value)| Some(format!("{what} {}", value.as_ref()?)));
        Some(parts.collect::<Vec<_>>().join(", ")).filter(|text| !text.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rules(bytes: &[u8]) -> Result<Vec<Rule>, Invalid> {
        super::rules(bytes, &mut Vec::new())
    }

    #[test]
    fn an_empty_file_and_a_duplicate_key_get_a_warning() {
        let warnings = |text: &str| parse("f", text.as_bytes()).expect(text).warnings;
        assert_eq!(warnings(""), ["f: the limits file has no limits: no request is limited"]);
        let two = "limits:\n- user: a\n  watchers: 1\n  user: b\n";
        assert_eq!(warnings(two), ["f:4: `user` is also in line 2, which is ignored"]);
        assert_eq!(warnings("limits: [{user: a, watchers: 1}]\n---\n"), [""; 0]);
        for (rest, line) in [("---\nlimits: []\n", 3), ("- user: b\n", 2)] {
            let found = warnings(&format!(" limits: [{{user: a, watchers: 1}}]\n{rest}"));
            assert!(found[0].starts_with(&format!("f:{line}: the rest of the file")), "{found:?}");
        }
    }

    #[test]
    fn a_file_is_read_in_both_forms() {
        let yaml = "limits:\n\
                    - name: batch jobs\n  user: batch\n  requests-per-second: 500\n\
                    \x20 bytes-per-second: 10MiB\n  large-ranges: 0\n\
                    - prefix: /registry/events/\n  watchers: 1_000\n";
        let json = r#"{"limits": [
            {"name": "batch jobs", "user": "batch", "requests-per-second": 500,
             "bytes-per-second": 10485760, "large-ranges": 0},
            {"prefix": "/registry/events/", "watchers": 1000}]}"#;
        let read = rules(yaml.as_bytes()).expect("good YAML");
        assert_eq!(read, rules(json.as_bytes()).expect("good JSON"));
        assert_eq!((read[0].requests, read[0].bytes), (Some(500), Some(10 << 20)));
        assert_eq!((read[0].large_ranges, read[0].watchers), (Some(0), None));
        assert_eq!(read[1].name, "prefix /registry/events/");
        let short = rules(b"limits: [{prefix: a, stored-bytes: 1Ki}]").expect("a unit");
        assert_eq!(short[0].stored, Some(1024));
        for empty in ["", "# nothing\n", "limits:\n", "limits: []"] {
            assert_eq!(rules(empty.as_bytes()), Ok(Vec::new()), "{empty:?}");
        }
    }

    #[test]
    fn mistakes_name_their_line() {
        for (text, line, why) in [
            ("limits:\n- user: a\n  request: 1\n", 3, "unknown key `request`"),
            ("limit: []\n", 1, "unknown key `limit`"),
            ("limits:\n- user: a\n", 2, "limits nothing"),
            ("limits:\n- watchers: 1\n", 2, "needs a name"),
            ("limits:\n- user: a\n  stored-bytes: 1\n", 2, "needs a prefix"),
            ("limits:\n- user: a\n  requests-per-second: 0\n", 3, "a number above 0"),
            ("limits:\n- user: a\n  bytes-per-second: 3 apples\n", 3, "a number above 0"),
            ("limits:\n- user: a\n  watchers: 1\n- user: a\n  watchers: 2\n", 4, "two limits"),
            ("limits:\n- prefix: a\n  stored-bytes: much\n", 3, "64KiB, 10MB"),
            ("limits:\n- address: db1\n  watchers: 1\n", 2, "an IP address or a network"),
            ("limits: [\n", 1, "unclosed"),
        ] {
            let error = rules(text.as_bytes()).expect_err(text);
            assert!(error.line == line && error.why.contains(why), "{text:?}: {error:?}");
        }
    }
}
