//! Prints the results of commands in the format selected by `--write-out`.

use etch_cli::table::table;
use etch_cli::{Failure, Matches, print_line};
use etch_gotext as go;
use serde_json::json;

use crate::exit;

/// The valid values of `--write-out`.
pub const FORMATS: &[&str] = &["fields", "json", "protobuf", "simple", "table"];

/// The output of `snapshot status`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Status {
    /// CRC-32C over the names, keys and values of all buckets.
    pub hash: u32,
    /// The newest revision.
    pub revision: i64,
    /// The number of keys that exist at the newest revision.
    pub total_keys: u64,
    /// The file's size without the digest at its end, in bytes.
    pub total_size: u64,
    /// The storage version; empty for etcd 3.5 and older.
    pub version: String,
}

/// The output of `hashkv`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hash {
    /// etcd's hash over the history.
    pub hash: u32,
    /// The highest revision that the hash covers.
    pub revision: i64,
    /// The compacted revision, or -1.
    pub compact_revision: i64,
}

/// Validates `--write-out`, so that a command can fail before doing any work.
pub fn check_format(matches: &Matches) -> Result<(), Failure> {
    let format = matches.text("write-out");
    if FORMATS.contains(&format) {
        return Ok(());
    }
    Err(Failure::new(exit::BAD_FEATURE, "unsupported output format"))
}

/// Prints the result of `snapshot status`.
pub fn status(matches: &Matches, status: &Status) -> Result<(), Failure> {
    let row = [
        format!("{:x}", status.hash),
        status.revision.to_string(),
        status.total_keys.to_string(),
        go::size(status.total_size),
        status.version.clone(),
    ];
    let headings = ["hash", "revision", "total keys", "total size", "version"];
    let json = format!(
        "{{\"hash\":{},\"revision\":{},\"totalKey\":{},\"totalSize\":{},\"version\":{}}}",
        status.hash,
        status.revision,
        status.total_keys,
        status.total_size,
        json!(status.version)
    );
    let fields = format!(
        "\"Hash\" : {}\n\"Revision\" : {}\n\"Keys\" : {}\n\"Size\" : {}\n\"Version\" : {}",
        status.hash, status.revision, status.total_keys, status.total_size, status.version
    );
    print(matches, &headings, &row, &json, &fields)
}

/// Prints the result of `hashkv`.
pub fn hash(matches: &Matches, hash: &Hash) -> Result<(), Failure> {
    let Hash { hash, revision, compact_revision } = hash;
    let row = [hash.to_string(), revision.to_string(), compact_revision.to_string()];
    let headings = ["hash", "hash revision", "compact revision"];
    let json = format!(
        "{{\"hash\":{hash},\"hashRevision\":{revision},\"compactRevision\":{compact_revision}}}"
    );
    let fields = format!(
        "\"Hash\" : {hash}\n\"Hash revision\" : {revision}\n\"Compact revision\" : {compact_revision}"
    );
    print(matches, &headings, &row, &json, &fields)
}

/// Prints one row in the format of `--write-out`.
pub fn print(
    matches: &Matches,
    headings: &[&str],
    row: &[String],
    json: &str,
    fields: &str,
) -> Result<(), Failure> {
    match matches.text("write-out") {
        "simple" => print_line(&row.join(", ")),
        "json" => print_line(json),
        "fields" => print_line(fields),
        "table" => etch_cli::print(table(headings, &[row.to_vec()]).as_bytes()),
        other => Err(unsupported(other)),
    }
}

/// Returns the failure for a valid `--write-out` that the command does not support.
pub fn unsupported(format: &str) -> Failure {
    Failure::new(exit::BAD_FEATURE, format!("{format} not supported as output format"))
}
