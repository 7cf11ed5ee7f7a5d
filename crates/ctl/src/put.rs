//! `put`: writes a key.

use std::io::Read as _;

use bytes::Bytes;
use etch_cli::{Command, Failure, Flag, Matches};
use etch_client::pb::response_op::Response;
use etch_client::{Client, Compare, Error, Put, pb};
use etch_gotext as go;

use crate::connect::{Ctl, span};
use crate::fail::failed;
use crate::{bad_args, exit, groups, surplus, words};

const LONG: &str = "
Puts the given key into the store.

When <value> begins with '-', <value> is interpreted as a flag.
Insert '--' for workaround:

$ put <key> -- <value>
$ put -- <key> <value>

If <value> isn't given as a command line argument and '--ignore-value' is not specified,
this command tries to read the value from standard input.

If <lease> isn't given as a command line argument and '--ignore-lease' is not specified,
this command tries to read the value from standard input.

For example,
$ cat file | put <key>
will store the content of the file to <key>.
";

/// Returns the definition of the `put` command.
pub fn command() -> Command {
    let usage = "put [options] <key> <value> (<value> can also be given from stdin)";
    Command::new(usage, "Puts the given key into the store", run)
        .long(LONG)
        .group(groups::KV)
        .flags([flags(), own_flags()].concat())
}

fn own_flags() -> Vec<Flag> {
    let if_revision =
        "Fail unless the key's mod_revision is this; 0 means that the key must not exist";
    vec![
        Flag::duration("ttl", 0, "Attach a new lease, so that the key expires after this time")
            .with_units()
            .own(),
        Flag::int("if-revision", 0, if_revision).own(),
    ]
}

/// Returns the flags of `put`, which `put` lines in `txn` also accept.
pub fn flags() -> Vec<Flag> {
    vec![
        Flag::text("lease", "0", "lease ID (in hexadecimal) to attach to the key"),
        Flag::switch("prev-kv", "return the previous key-value pair before modification"),
        Flag::switch("ignore-value", "updates the key using its current value"),
        Flag::switch("ignore-lease", "updates the key using its current lease"),
    ]
}

fn run(matches: &Matches) -> Result<(), Failure> {
    let ttl = ttl(matches)?;
    let expected = matches.is_given("if-revision").then(|| matches.number("if-revision"));
    if expected.is_some_and(i64::is_negative) {
        return Err(bad_args("--if-revision cannot be negative"));
    }
    let mut request = request(matches, from_stdin)?.into_request();
    let ctl = Ctl::new(matches)?;
    if let Some(seconds) = ttl {
        request.lease = ctl.ask(async |client| client.lease_grant(seconds).await)?.id;
    }
    let lease = request.lease;
    let answer = ctl.try_ask(async |client| write(&client, request, expected).await);
    let is_unwritten =
        answer.as_ref().map_or_else(|error| !error.may_have_happened(), Result::is_err);
    if ttl.is_some() && is_unwritten {
        // If this fails, the unused lease expires by itself.
        let _ = ctl.try_ask(async |client| client.lease_revoke(lease).await);
    }
    let why = match answer.map_err(failed)? {
        Ok(answer) => return ctl.display.put(&answer),
        Err(0) => "the key does not exist".to_owned(),
        Err(found) => format!("the key has the revision {found}"),
    };
    Err(Failure::new(exit::ERROR, format!("--if-revision: {why}; nothing was written")))
}

/// Returns `--ttl` in seconds, rounded up.
fn ttl(matches: &Matches) -> Result<Option<i64>, Failure> {
    if !matches.is_given("ttl") {
        return Ok(None);
    }
    if matches.is_given("lease") || matches.is_on("ignore-lease") {
        return Err(bad_args("--ttl cannot be set with --lease or --ignore-lease"));
    }
    match span(matches, "ttl").as_secs_f64().ceil() as i64 {
        0 => Err(bad_args("--ttl must be positive")),
        seconds => Ok(Some(seconds)),
    }
}

/// Sends the put. If the key's `mod_revision` is not `expected`, the inner error is that revision.
async fn write(
    client: &Client,
    request: pb::PutRequest,
    expected: Option<i64>,
) -> Result<Result<pb::PutResponse, i64>, Error> {
    let Some(expected) = expected else {
        return client.kv().put(client.options().clone(), request).await.map(Ok);
    };
    let key = request.key.clone();
    let txn = client.txn().when(Compare::mod_revision(key.clone()).equal(expected));
    let mut answer = txn.then(request).otherwise(etch_client::get(key).keys_only()).await?;
    match answer.responses.pop().and_then(|op| op.response) {
        Some(Response::ResponsePut(put)) => {
            Ok(Ok(pb::PutResponse { header: answer.header, ..put }))
        }
        Some(Response::ResponseRange(range)) => {
            Ok(Err(range.kvs.first().map_or(0, |kv| kv.mod_revision)))
        }
        _ => Err(Error::Malformed("the transaction's response has no result".into())),
    }
}

/// Builds the put request. `elsewhere` supplies the value if it is not given as an argument.
pub fn request(
    matches: &Matches,
    elsewhere: impl FnOnce() -> Option<Bytes>,
) -> Result<Put, Failure> {
    const USAGE: &str = "put command needs 1 argument and input from stdin or 2 arguments";
    let keeps_value = matches.is_on("ignore-value");
    let (key, value) = match &matches.args[..] {
        [] => return Err(bad_args(USAGE)),
        [_, _, ..] if keeps_value => {
            return Err(bad_args("put command needs only 1 argument when 'ignore-value' is set"));
        }
        [key] if keeps_value => (key, Bytes::new()),
        [key] => (key, elsewhere().ok_or_else(|| bad_args(USAGE))?),
        [key, value] => (key, words::bytes(value)),
        [key, value, ..] => {
            let why = format!(
                "too many arguments: put quotes around the value of {} if it has spaces",
                go::quote(words::bytes(key))
            );
            surplus::refuse(matches, bad_args(why))?;
            (key, words::bytes(value))
        }
    };
    let lease = lease_id(matches.text("lease"))?;
    let mut put = etch_client::put(words::bytes(key), value);
    if lease != 0 {
        put = put.lease(lease);
    }
    if matches.is_on("prev-kv") {
        put = put.prev_kv();
    }
    if keeps_value {
        put = put.ignore_value();
    }
    if matches.is_on("ignore-lease") {
        put = put.ignore_lease();
    }
    Ok(put)
}

/// Parses a hexadecimal lease ID.
pub fn lease_id(text: &str) -> Result<i64, Failure> {
    go::parse_int(text, 16)
        .map_err(|why| bad_args(format!("bad lease ID ({why}), expecting ID in Hex")))
}

/// Reads all of standard input. Returns `None` if the input is empty or cannot be read.
fn from_stdin() -> Option<Bytes> {
    let mut value = Vec::new();
    etch_cli::stdio::stdin().read_to_end(&mut value).ok()?;
    (!value.is_empty()).then(|| value.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leases_are_hexadecimal() {
        assert_eq!(lease_id("7fffffffffffffff"), Ok(i64::MAX));
        assert_eq!(lease_id("-a"), Ok(-10));
        let wrong = |text: &str, why: &str| {
            let why = format!(
                "bad lease ID (strconv.ParseInt: parsing \"{text}\": {why}), expecting ID in Hex"
            );
            assert_eq!(lease_id(text), Err(bad_args(why)));
        };
        wrong("", "invalid syntax");
        wrong("x", "invalid syntax");
        wrong("+-1", "invalid syntax");
        wrong("8000000000000000", "value out of range");
    }
}
