//! Converts v2 nodes to v3 keys, either by the default rule or with an external program. The
//! program reads nodes as JSON, and writes keys as length-prefixed protobuf messages.

use std::io::{self, Read, Write as _};
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread;

use anyhow::{anyhow, bail};
use etch_api::pb::mvccpb::KeyValue;
use etch_gotext as go;
use prost::Message as _;

use super::Listed;
use crate::time;

/// The largest length prefix accepted from the transformer. It exceeds any valid key-value pair in
/// etcd.
const LENGTH_MAX: u64 = 1 << 30;

/// Converts each v2 file to a v3 key. The path becomes the key, and the indexes become the
/// revisions.
pub fn by_default(nodes: &[Listed<'_>]) -> Vec<KeyValue> {
    let files = nodes.iter().filter(|listed| !listed.node.is_dir());
    files
        .map(|listed| KeyValue {
            key: text(listed.path.as_bytes()).into_bytes().into(),
            value: text(&listed.node.value).into_bytes().into(),
            create_revision: listed.node.created as i64,
            mod_revision: listed.node.modified as i64,
            version: 1,
            ..KeyValue::default()
        })
        .collect()
}

/// Converts the nodes to keys by running the external transformer `program`.
///
/// # Errors
/// Fails if the program cannot be started, writes invalid output or exits with an error.
pub fn by_program(program: &Path, nodes: &[Listed<'_>]) -> anyhow::Result<Vec<KeyValue>> {
    let mut command = Command::new(program);
    command.stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = command.spawn().map_err(|e| anyhow!(go::io_error("fork/exec", program, &e)))?;
    let input: Vec<u8> = nodes.iter().flat_map(|listed| json(listed).into_bytes()).collect();
    let stdin = child.stdin.take();
    let stdout = child.stdout.take();
    // Write the input on another thread while reading the output, or full pipes could deadlock.
    let writer = thread::spawn(move || {
        // A write error is ignored, because the program may stop reading early.
        stdin.map(|mut pipe| pipe.write_all(&input))
    });
    let rows = stdout.map_or(Ok(Vec::new()), read_keys);
    let _ = writer.join();
    let status = child.wait()?;
    if !status.success() {
        bail!(status.to_string().replace("exit status: ", "exit status "));
    }
    rows.map_err(|e| anyhow!("the transformer's output: {e}"))
}

/// Reads the output of a transformer: `KeyValue` messages, each after its length in 8 bytes.
pub fn read_keys(mut out: impl Read) -> io::Result<Vec<KeyValue>> {
    let mut rows = Vec::new();
    loop {
        let mut length = [0; 8];
        let mut got = 0;
        while got < length.len() {
            match out.read(&mut length[got..])? {
                0 if got == 0 => return Ok(rows),
                0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                more => got += more,
            }
        }
        let length = u64::from_le_bytes(length);
        if length > LENGTH_MAX {
            let why = format!("{length} is not the length of a key and its value");
            return Err(io::Error::new(io::ErrorKind::InvalidData, why));
        }
        let mut bytes = Vec::new();
        if (&mut out).take(length).read_to_end(&mut bytes)? as u64 != length {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let row = KeyValue::decode(&bytes[..]);
        rows.push(row.map_err(|e| io::Error::new(io::ErrorKind::InvalidData, e))?);
    }
}

/// Formats a node as the JSON of the v2 API, without its children.
fn json(listed: &Listed<'_>) -> String {
    let node = listed.node;
    let mut fields = vec![format!("\"key\":{}", quoted(listed.path.as_bytes()))];
    match node.is_dir() {
        true => fields.push("\"dir\":true".to_owned()),
        false => fields.push(format!("\"value\":{}", quoted(&node.value))),
    }
    if let Some(at) = node.expires {
        fields.push(format!("\"expiration\":\"{}\"", time::format(at)));
    }
    let numbers = [
        ("ttl", listed.ttl as u64, listed.ttl.to_string()),
        ("modifiedIndex", node.modified, node.modified.to_string()),
        ("createdIndex", node.created, node.created.to_string()),
    ];
    for (name, _, shown) in numbers.iter().filter(|(_, number, _)| *number != 0) {
        fields.push(format!("\"{name}\":{shown}"));
    }
    format!("{{{}}}", fields.join(","))
}

/// Quotes a string as Go's JSON encoder does, with HTML characters escaped.
fn quoted(bytes: &[u8]) -> String {
    let mut out = String::new();
    go::json_string(&text(bytes), true, |piece| out.push_str(piece));
    out
}

/// Converts bytes to a string, replacing each invalid byte with U+FFFD.
fn text(bytes: &[u8]) -> String {
    let mut out = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        out.push_str(chunk.valid());
        out.extend(chunk.invalid().iter().map(|_| char::REPLACEMENT_CHARACTER));
    }
    out
}

#[cfg(test)]
mod tests {
    use super::super::store::Node;
    use super::*;

    #[test]
    fn nodes_are_shown_as_etcds_api_shows_them() {
        let file = Node {
            created: 7,
            modified: 23,
            expires: Some(1_795_262_327_257_682_900),
            value: b"<y>\xff\xfe".to_vec(),
            children: None,
        };
        let listed = Listed { path: "/dir/y".into(), node: &file, ttl: 699 };
        assert_eq!(
            json(&listed),
            "{\"key\":\"/dir/y\",\"value\":\"\\u003cy\\u003e\u{fffd}\u{fffd}\",\
             \"expiration\":\"2026-11-21T11:58:47.2576829Z\",\"ttl\":699,\"modifiedIndex\":23,\
             \"createdIndex\":7}"
        );
        let root = Node { children: Some(Default::default()), ..Node::default() };
        let listed = Listed { path: "/".into(), node: &root, ttl: 0 };
        assert_eq!(json(&listed), "{\"key\":\"/\",\"dir\":true}");
        assert!(by_default(&[listed]).is_empty());
    }
}
