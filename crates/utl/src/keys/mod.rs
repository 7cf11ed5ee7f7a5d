//! `get` and `export`: print the keys of a snapshot or a stopped member, in the same formats as
//! `etchctl`.

mod source;

use std::io::{IsTerminal as _, stdout};
use std::path::Path;

use bytes::Bytes;
use etch_api::KeyRange;
use etch_api::pb::etcdserverpb::{RangeRequest, RangeResponse};
use etch_api::pb::mvccpb::KeyValue;
use etch_cli::columns::visible;
use etch_cli::progress::Progress;
use etch_cli::{Args, Command, Failure, Flag, Matches, finish_large, print, print_large};
use etch_state::State;
use etch_state::mvcc::Paging;
use etch_values::{View, export};
use prost::Message as _;

use crate::{exit, failed};

const CHUNK_BYTES: usize = 1 << 20;

/// The command `get`.
pub fn get_command() -> Command {
    let own = vec![
        Flag::switch("prefix", "Get keys with matching prefix"),
        Flag::switch("keys-only", "Get only the keys"),
        Flag::switch("print-value-only", "Print only the values"),
        Flag::switch(
            "decode",
            "Print the objects of Kubernetes as YAML, or with -w json as a line of JSON each",
        ),
        Flag::switch("show-secrets", "With --decode, print the data of Secrets"),
        Flag::switch("show-managed-fields", "With --decode, print managedFields in YAML too"),
    ];
    Command::new("get <data-dir or snapshot> <key>", "Prints keys of a snapshot or a stopped member", get)
        .example("  etchutl get backup.db /shop/ --prefix --keys-only\n  etchutl get /var/lib/etcd /registry/pods/default/web --decode")
        .own()
        .args(Args::Exactly(2))
        .flags([own, source_flags()].concat())
}

/// The command `export`.
pub fn export_command() -> Command {
    let short = "Prints keys of a snapshot or a stopped member in a form that can be imported";
    Command::new("export <data-dir or snapshot> <prefix>", short, export)
        .example("  etchutl export backup.db /shop/ | etchctl import -")
        .own()
        .args(Args::Exactly(2))
        .flags(source_flags())
}

fn source_flags() -> Vec<Flag> {
    vec![
        Flag::int("rev", 0, "Revision to read (default: the newest)"),
        Flag::text("wal-dir", "", "Path to the WAL directory (use <data-dir> if none given)"),
        Flag::switch(
            "skip-hash-check",
            "Ignore the checksum of the file (required if copied from data directory)",
        ),
    ]
}

fn get(matches: &Matches) -> Result<(), Failure> {
    let [decodes, keys_only, value_only, shows_secrets, shows_managed_fields] =
        ["decode", "keys-only", "print-value-only", "show-secrets", "show-managed-fields"]
            .map(|flag| matches.is_on(flag));
    let is_json = match (matches.text("write-out"), decodes) {
        ("simple", _) | ("yaml", true) => false,
        ("json", true) => true,
        _ => {
            return Err(Failure::new(
                exit::BAD_FEATURE,
                "--write-out must be simple, or with --decode json or yaml",
            ));
        }
    };
    if decodes && keys_only {
        return Err(Failure::new(exit::BAD_ARGS, "--decode cannot be set with --keys-only"));
    }
    let request = RangeRequest { keys_only, ..request(matches, matches.is_on("prefix"))? };
    let (state, _lock) = source::open(Path::new(&matches.args[0]), matches)?;
    let view = View { shows_secrets, shows_managed_fields };
    print_range(&state, &request, |KeyValue { key, value, .. }| match (decodes, value_only) {
        _ if is_json => format!("{{{}}}\n", view.json_fields(key, &[("value", value)])).into(),
        (true, true) => format!("---\n{}", view.yaml(key, value)).into(),
        (true, false) => format!("--- # {}\n{}", visible(key), view.yaml(key, value)).into(),
        (false, true) => [&value[..], b"\n"].concat(),
        (false, false) => [&key[..], b"\n", value, b"\n"].concat(),
    })
}

fn export(matches: &Matches) -> Result<(), Failure> {
    if !["simple", "json"].contains(&matches.text("write-out")) {
        return Err(Failure::new(exit::BAD_FEATURE, "an export is always JSON"));
    }
    let request = request(matches, true)?;
    let (state, _lock) = source::open(Path::new(&matches.args[0]), matches)?;
    let revision = if request.revision > 0 { request.revision } else { state.store().revision() };
    print(export::header(matches.args[1].as_bytes(), revision).as_bytes())?;
    let mut progress =
        (!stdout().is_terminal()).then(|| Progress::counting("exporting", "keys", None).or_lines());
    let mut count = 0;
    print_range(&state, &request, |kv| {
        count += 1;
        progress.iter_mut().for_each(|progress| progress.add(1));
        export::line(&kv.key, &kv.value, kv.lease).into()
    })?;
    drop(progress);
    print(export::trailer(count).as_bytes())?;
    finish_large()?;
    eprintln!("Exported {count} key(s) at revision {revision}.");
    Ok(())
}

fn request(matches: &Matches, is_prefix: bool) -> Result<RangeRequest, Failure> {
    let key = matches.args[1].clone();
    let revision = matches.number("rev");
    let refuse = |why| Err(Failure::new(exit::BAD_ARGS, why));
    let (key, range_end) = match is_prefix {
        _ if revision < 0 => return refuse("--rev cannot be negative"),
        // Invalid UTF-8 in the arguments has already been replaced with U+FFFD.
        _ if key.contains(char::REPLACEMENT_CHARACTER) => {
            return refuse("the key is not UTF-8; use a prefix that is");
        }
        true => KeyRange::prefix(key.into()).to_parts(),
        false if key.is_empty() => return refuse("the key is empty; add --prefix for all keys"),
        false => (key.into(), Bytes::new()),
    };
    Ok(RangeRequest { key, range_end, revision, ..RangeRequest::default() })
}

fn print_range(
    state: &State,
    request: &RangeRequest,
    mut show: impl FnMut(&KeyValue) -> Vec<u8>,
) -> Result<(), Failure> {
    let mut chunks = state.store().range_stream(request, CHUNK_BYTES);
    while let Some(chunk) = chunks.next_chunk(Paging::Wait).map_err(failed)? {
        let response =
            RangeResponse::decode(chunk.reply.into_bytes().map_err(failed)?).map_err(failed)?;
        print_large(&response.kvs.iter().map(&mut show).collect::<Vec<_>>().concat())?;
    }
    Ok(())
}
