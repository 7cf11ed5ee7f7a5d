//! `txn`: reads comparisons and requests from standard input and sends them as one transaction.

use std::io::{BufRead as _, BufReader, IsTerminal as _, StdinLock, stdin};

use etch_cli::stdio::Blocking;
use etch_cli::{Command, Failure, Flag, Matches};
use etch_client::{Compare, Comparison, Op};
use etch_gotext as go;

use crate::connect::Ctl;
use crate::display::print;
use crate::line::{self, invalid};
use crate::{bad_args, del, get, groups, put, surplus};

const LONG: &str = "Txn reads multiple etcd requests from standard input and applies them as a single atomic transaction.

A transaction consists of three components:
1) a list of conditions,
2) a list of requests to apply if all the conditions are true,
3) a list of requests to apply if any condition is false.

Example interactive stdin usage:

---
etcdctl txn -i
# compares:
mod(\"key1\") > \"0\"

# success requests (get, put, delete):
put key1 \"overwrote-key1\"

# failure requests (get, put, delete):
put key1 \"created-key1\"
put key2 \"some extra key\"
---

Refer to https://github.com/etcd-io/etcd/blob/main/etcdctl/README.md#txn-options.";

/// Returns the definition of the `txn` command.
pub fn command() -> Command {
    let short = "Txn processes all the requests in one transaction";
    let interactive = Flag::switch("interactive", "Input transaction in interactive mode");
    Command::new("txn [options]", short, run)
        .long(LONG)
        .extension("An empty line ends each component. After the last request, the end of a file or pipe does so too.")
        .group(groups::KV)
        .flags(vec![interactive.short('i')])
}

fn run(matches: &Matches) -> Result<(), Failure> {
    if !matches.args.is_empty() {
        return Err(bad_args("txn command does not accept argument"));
    }
    let ctl = Ctl::new(matches)?;
    let from = BufReader::new(etch_cli::stdio::stdin());
    let mut input = Input { from, has_begun: false, has_ended: false };
    let interactive = matches.is_on("interactive");
    let prompt = |text: &str, has_ended: bool| match interactive && !has_ended {
        true => print(text.as_bytes()),
        false => Ok(()),
    };
    prompt("compares:\n", input.has_ended)?;
    let compares = input.until_empty(|line| comparison(matches, line))?;
    prompt("success requests (get, put, del):\n", input.has_ended)?;
    let success = input.until_empty(|line| operation(matches, line))?;
    prompt("failure requests (get, put, del):\n", input.has_ended)?;
    let failure = input.until_empty(|line| operation(matches, line))?;
    // In a terminal, Ctrl-D cancels.
    if input.has_ended && stdin().is_terminal() {
        return Err(invalid("EOF"));
    }
    if input.has_ended && success.is_empty() && failure.is_empty() {
        let cause = "the input has no request: the comparisons come first, then an empty line, then the requests";
        return Err(invalid("EOF").because(cause));
    }
    if input.has_more() {
        let why = "text follows the third block: put only one empty line between two blocks";
        surplus::refuse(matches, invalid(why))?;
    }
    let answer = ctl.ask(async |client| {
        client.txn().when_all(compares).then_all(success).otherwise_all(failure).await
    })?;
    ctl.display.txn(&answer)
}

/// The lines of a transaction.
struct Input {
    from: BufReader<Blocking<StdinLock<'static>>>,
    has_begun: bool,
    has_ended: bool,
}

impl Input {
    /// Reads lines up to an empty one, or to the end of the input.
    fn until_empty<T>(
        &mut self,
        read: impl Fn(&[u8]) -> Result<T, Failure>,
    ) -> Result<Vec<T>, Failure> {
        let mut items = Vec::new();
        while !self.has_ended {
            let mut line = Vec::new();
            self.from.read_until(b'\n', &mut line).map_err(|e| invalid(e.to_string()))?;
            self.has_ended = !line.ends_with(b"\n");
            // Editors on Windows begin a file with a byte order mark.
            let unmarked = line.strip_prefix("\u{feff}".as_bytes()).filter(|_| !self.has_begun);
            self.has_begun = true;
            match unmarked.unwrap_or(&line).trim_ascii() {
                [] => break,
                line => items.push(read(line)?),
            }
        }
        Ok(items)
    }

    /// Whether more text has arrived in a file or pipe. Never waits, because the writer may keep a
    /// pipe open until it has the result.
    fn has_more(&mut self) -> bool {
        if self.has_ended || stdin().is_terminal() {
            return false;
        }
        let buffered = self.from.buffer();
        if !buffered.trim_ascii().is_empty() {
            return true;
        }
        let blank = buffered.len();
        self.from.consume(blank);
        rustix::io::ioctl_fionread(stdin()).is_ok_and(|waiting| waiting > 0)
            && self.from.fill_buf().is_ok_and(|next| !next.trim_ascii().is_empty())
    }
}

/// Parses a request line: `put`, `get` or `del`, followed by that command's arguments and flags.
pub fn operation(matches: &Matches, line: &[u8]) -> Result<Op, Failure> {
    let words = line::split(line, matches.program.has_own_name())?;
    let line = String::from_utf8_lossy(line);
    let [name, rest @ ..] = &words[..] else {
        return Err(invalid(format!("invalid txn compare request: {line}")));
    };
    if rest.is_empty() {
        return Err(invalid(format!("invalid txn compare request: {line}")));
    }
    let again = |flags| {
        let read = matches.again(flags, rest);
        read.map_err(|_| invalid(format!("invalid txn request: {line}")))
    };
    // The command name may be abbreviated, as on the command line.
    let is = |command: &str| command.starts_with(name.as_str());
    if is("put") {
        // The value cannot come from standard input, which carries the transaction itself.
        Ok(put::request(&again(put::flags())?, || None)?.into())
    } else if is("get") {
        Ok(get::request(&again(get::flags())?)?.into())
    } else if is("del") {
        Ok(del::request(&again(del::flags())?)?.into())
    } else {
        Err(invalid(format!("invalid txn request: {line}")))
    }
}

/// Parses a comparison line, such as `mod("key") > "0"`.
pub fn comparison(matches: &Matches, line: &[u8]) -> Result<Comparison, Failure> {
    let text = String::from_utf8_lossy(line);
    let Some(open) = line.iter().position(|b| *b == b'(') else {
        return Err(invalid(format!("malformed comparison: {text}")));
    };
    let target = String::from_utf8_lossy(&line[..open]);
    let scanned = Scanned::new(&line[open + 1..]);
    let Scanned { key, operator, value, complete, has_rest } = scanned;
    if !complete {
        let key = go::quote(key);
        let value = go::quote(value);
        let got = format!("{target}({key}) {operator} {value}");
        return Err(invalid(format!("malformed comparison: {text}; got {got}")));
    }
    if has_rest {
        let key = go::quote(&key);
        let why =
            format!("text follows the comparison of {key}: put each comparison on its own line");
        surplus::refuse(matches, invalid(why))?;
    }
    let request = || invalid(format!("invalid txn compare request: {text}"));
    let number = || go::parse_int(&String::from_utf8_lossy(&value), 10).map_err(|_| request());
    let unknown = || invalid(format!("malformed comparison: {text} (unknown operator {operator})"));
    macro_rules! against {
        ($compare:expr, $value:expr) => {
            match operator.as_str() {
                "=" => $compare.equal($value),
                "!=" => $compare.not_equal($value),
                ">" => $compare.greater($value),
                "<" => $compare.less($value),
                _ => return Err(unknown()),
            }
        };
    }
    Ok(match &*target {
        "ver" | "version" => against!(Compare::version(key), number()?),
        "c" | "create" => against!(Compare::create_revision(key), number()?),
        "m" | "mod" => against!(Compare::mod_revision(key), number()?),
        "val" | "value" => against!(Compare::value(key), value),
        // The lease ID is hexadecimal, as in all other commands. etcdctl cannot handle a lease
        // comparison.
        "lease" => {
            let id = go::parse_int(&String::from_utf8_lossy(&value), 16).map_err(|_| request())?;
            against!(Compare::lease(key), id)
        }
        _ => {
            let why = format!("malformed comparison: {text} (unknown target {target})");
            return Err(invalid(why));
        }
    })
}

/// The part of a comparison after the opening parenthesis, `"key") operator "value"`, as far as it
/// could be parsed.
#[derive(Default)]
struct Scanned {
    key: Vec<u8>,
    operator: String,
    value: Vec<u8>,
    complete: bool,
    /// Whether text follows the value.
    has_rest: bool,
}

impl Scanned {
    fn new(text: &[u8]) -> Self {
        let mut scanned = Self::default();
        let Some((key, rest)) = quoted(text) else { return scanned };
        scanned.key = key;
        let Some(rest) = rest.strip_prefix(b")").and_then(past_spaces) else { return scanned };
        let end = rest.iter().position(|b| line::is_space(*b)).unwrap_or(rest.len());
        scanned.operator = String::from_utf8_lossy(&rest[..end]).into_owned();
        let Some((value, rest)) = past_spaces(&rest[end..]).and_then(quoted) else {
            return scanned;
        };
        Self { value, complete: true, has_rest: !rest.is_empty(), ..scanned }
    }
}

/// Skips leading white space. Returns `None` if there is none.
fn past_spaces(text: &[u8]) -> Option<&[u8]> {
    text.first().filter(|b| line::is_space(**b)).map(|_| text.trim_ascii_start())
}

/// Parses a leading quoted string, and returns its content and the remaining text. A string in
/// backquotes has no escapes.
fn quoted(text: &[u8]) -> Option<(Vec<u8>, &[u8])> {
    let text = text.trim_ascii_start();
    if let Some(raw) = text.strip_prefix(b"`") {
        let end = raw.iter().position(|b| *b == b'`')?;
        return Some((raw[..end].to_vec(), &raw[end + 1..]));
    }
    let end = text.starts_with(b"\"").then(|| line::quoted_end(text))??;
    Some((line::unquote(&text[..end])?, &text[end..]))
}

#[cfg(test)]
mod tests {
    use super::*;
    use etch_client::pb::compare::{CompareResult, CompareTarget, TargetUnion};
    use etch_client::{pb, txn};

    fn compared(line: &str) -> Result<pb::Compare, Failure> {
        let matches = crate::words::tests::matches(Vec::new(), "").expect("right");
        let comparison = comparison(&matches, line.as_bytes())?;
        Ok(txn().when(comparison).into_request().compare.remove(0))
    }

    #[test]
    fn comparisons_are_read() {
        let found = compared("mod(\"k\\xff\") > \"7\"").expect("right");
        assert_eq!(found.key, &b"k\xff"[..]);
        assert_eq!(found.result, CompareResult::Greater as i32);
        assert_eq!(found.target, CompareTarget::Mod as i32);
        assert_eq!(found.target_union, Some(TargetUnion::ModRevision(7)));
        let found = compared("val(`k`)  != \"\" and more").expect("right");
        assert_eq!(found.target_union, Some(TargetUnion::Value("".into())));
        let found = compared("lease(\"k\") = \"1f\"").expect("right");
        assert_eq!(found.target_union, Some(TargetUnion::Lease(31)));
    }

    #[test]
    fn wrong_comparisons_are_told_in_etcdctls_words() {
        let rows = [
            ("foo", "malformed comparison: foo"),
            ("mod(\"k\") > x", "malformed comparison: mod(\"k\") > x; got mod(\"k\") > \"\""),
            ("mod(k) > \"0\"", "malformed comparison: mod(k) > \"0\"; got mod(\"\")  \"\""),
            ("mod(\"k\")>\"0\"", "malformed comparison: mod(\"k\")>\"0\"; got mod(\"k\")  \"\""),
            ("mod(\"k\") > \"x\"", "invalid txn compare request: mod(\"k\") > \"x\""),
            ("no(\"k\") > \"1\"", "malformed comparison: no(\"k\") > \"1\" (unknown target no)"),
            ("mod(\"k\") ? \"1\"", "malformed comparison: mod(\"k\") ? \"1\" (unknown operator ?)"),
        ];
        for (line, why) in rows {
            assert_eq!(compared(line), Err(invalid(why)), "{line}");
        }
    }

    #[test]
    fn requests_are_commands() {
        let matches = crate::words::tests::matches(Vec::new(), "").expect("right");
        let read = |line: &str| {
            let op = operation(&matches, line.as_bytes())?;
            Ok::<_, Failure>(txn().then(op).into_request().success.remove(0).request)
        };
        use pb::request_op::Request;
        let Ok(Some(Request::RequestPut(put))) = read("put 'a b' \"c\\x00\" --prev-kv") else {
            panic!("a put");
        };
        assert_eq!((&put.key[..], &put.value[..]), (&b"a b"[..], &b"c\0"[..]));
        assert!(put.prev_kv);
        assert!(matches!(read("d x"), Ok(Some(Request::RequestDeleteRange(_)))));
        for (line, why) in [
            ("put", "invalid txn compare request: put"),
            ("nope x", "invalid txn request: nope x"),
            ("get a --limit x", "invalid txn request: get a --limit x"),
        ] {
            assert_eq!(read(line), Err(invalid(why)), "{line}");
        }
    }
}
