//! Reads an export, or the output of `etcdctl get -w json`, one key at a time.

use std::fmt;
use std::io::Read;

use anyhow::{anyhow, bail};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use etch_gotext::quote;
use serde::de::{DeserializeSeed, Deserializer, Error as _, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};

use super::{FORMAT, Record, VERSION, unicode};

const EXPECTED: &str = "the output of `etchctl export` or of `etcdctl get -w json`";

type Fields = Map<String, Value>;

/// Reads an export file, and calls `each` for every key. The file is known to be complete only
/// after this function has returned `Ok`. Returns the revision of the export, if the file names it.
///
/// # Errors
///
/// Returns the first error in the file or from `each`, with its line number.
pub fn read(
    file: impl Read,
    each: &mut dyn FnMut(Record) -> anyhow::Result<()>,
) -> anyhow::Result<Option<i64>> {
    Ok(read_with_prefix(file, None, each)?.revision)
}

/// What a file says about the export.
#[derive(Default)]
pub struct Header {
    /// The revision of the export.
    pub revision: Option<i64>,
    /// The exported prefix. It is read only if it is replaced.
    pub prefix: Option<Vec<u8>>,
}

/// Like [`read`], but replaces the exported prefix of each key with `new_prefix`, if that is given.
///
/// # Errors
///
/// With a new prefix, it also fails if the file names no prefix, or has a key without its prefix.
pub fn read_with_prefix(
    file: impl Read,
    new_prefix: Option<&[u8]>,
    each: &mut dyn FnMut(Record) -> anyhow::Result<()>,
) -> anyhow::Result<Header> {
    let mut json = serde_json::Deserializer::from_reader(unicode::as_utf8(file));
    let header = Header::default();
    let mut reader =
        Reader { each, new_prefix, place: Place::Start, count: 0, has_values: false, header };
    while reader.place != Place::End {
        (&mut reader).deserialize(&mut json).map_err(|error| anyhow!(describe(&error)))?;
    }
    json.end().map_err(|error| match error.is_io() {
        true => anyhow!(describe(&error)),
        false => anyhow!("line {}: text follows the end; import one file at a time", error.line()),
    })?;
    Ok(reader.header)
}

fn describe(error: &serde_json::Error) -> String {
    let line = error.line();
    let column = error.column();
    let text = error.to_string();
    let why = text.trim_end_matches(&format!(" at line {line} column {column}"));
    match column {
        _ if error.is_io() => text,
        0 if error.is_eof() && line == 1 => "the file is empty".into(),
        _ if error.is_eof() => format!("line {line}: the file is truncated"),
        // Column 0 means that the parser has just read a line break, so the error is on the
        // previous line.
        0 if line > 1 => format!("line {}: {why}", line - 1),
        // UTF-16 without a byte order mark fails at its first or second byte.
        1 | 2 if line == 1 && error.is_syntax() => {
            format!("line 1: expected {EXPECTED}, in UTF-8 or with a byte order mark")
        }
        _ if why == "expected value" && column == 1 => format!("line {line}: expected {EXPECTED}"),
        _ if why == "invalid unicode code point" => {
            format!("line {line}: invalid text; save the file as UTF-8")
        }
        _ => format!("line {line}, column {column}: {why}"),
    }
}

#[derive(Clone, Copy, PartialEq)]
enum Place {
    Start,
    /// After the header of an export.
    Export,
    /// Inside the `kvs` list of `etcdctl get -w json` output. `AfterKvs` follows when the list
    /// ends.
    Kvs,
    AfterKvs,
    End,
}

struct Reader<'e> {
    each: &'e mut dyn FnMut(Record) -> anyhow::Result<()>,
    place: Place,
    count: u64,
    has_values: bool,
    new_prefix: Option<&'e [u8]>,
    header: Header,
}

impl Reader<'_> {
    fn object(&mut self, fields: &Fields) -> anyhow::Result<()> {
        self.place = match self.place {
            Place::Start if fields.get("format").is_some_and(|format| format == FORMAT) => {
                self.header.revision = fields.get("revision").and_then(Value::as_i64);
                if self.new_prefix.is_some() {
                    let text = string(fields, "prefix")?.map(Vec::from);
                    self.header.prefix = text.or(base64(fields, "prefix_base64")?);
                }
                check_version(fields).map(|()| Place::Export)
            }
            Place::Start if !fields.contains_key("header") => {
                Err(anyhow!("expected {EXPECTED}, with its first line"))
            }
            Place::Export if fields.contains_key("count") => {
                self.check_trailer(fields).map(|()| Place::End)
            }
            Place::Export => self.add(exported_key(fields)?).map(|()| Place::Export),
            Place::Kvs => self.add(response_key(fields)?).map(|()| Place::Kvs),
            _ => {
                self.header.revision =
                    fields.get("header").and_then(|header| header["revision"].as_i64());
                self.check_response(fields).map(|()| Place::End)
            }
        }?;
        Ok(())
    }

    fn add(&mut self, mut record: Record) -> anyhow::Result<()> {
        if record.key.is_empty() {
            bail!("the key is empty");
        }
        if let Some(new) = self.new_prefix {
            let Some(old) = &self.header.prefix else {
                bail!("the first line has no \"prefix\" that --prefix could replace");
            };
            let Some(rest) = record.key.strip_prefix(&old[..]) else {
                bail!("the key does not begin with the exported prefix {}", quote(old));
            };
            record.key = [new, rest].concat();
        }
        self.count += 1;
        self.has_values |= !record.value.is_empty();
        (self.each)(record)
    }

    fn check_trailer(&self, fields: &Fields) -> anyhow::Result<()> {
        check_names(fields, &["count"])?;
        match fields["count"].as_u64().ok_or_else(|| anyhow!("\"count\" must be an integer"))? {
            count if count == self.count => Ok(()),
            count => Err(anyhow!(
                "\"count\" is {count}, but the file has {}; correct it if you have added or removed keys",
                self.count
            )),
        }
    }

    fn check_response(&self, fields: &Fields) -> anyhow::Result<()> {
        check_names(fields, &["header", "more", "count"])?;
        let is_count_only = self.place == Place::Start && fields.contains_key("count");
        if is_count_only || fields.get("more").is_some_and(|more| more != false) {
            bail!("the response lacks keys; repeat `get` without --limit and --count-only");
        }
        if self.count > 0 && !self.has_values {
            bail!("no key has a value, as after `get --keys-only`; use `etchctl export`");
        }
        Ok(())
    }
}

fn check_version(header: &Fields) -> anyhow::Result<()> {
    match header
        .get("version")
        .and_then(Value::as_u64)
        .ok_or_else(|| anyhow!("\"version\" must be an integer"))?
    {
        VERSION => Ok(()),
        other => Err(anyhow!(
            "the file has version {other}, and this etchctl reads only version {VERSION}"
        )),
    }
}

fn check_names(fields: &Fields, known: &[&str]) -> anyhow::Result<()> {
    let unknown = fields.keys().find(|name| !known.contains(&name.as_str()));
    unknown.map_or(Ok(()), |name| Err(anyhow!("unknown field {}", quote(name))))
}

fn exported_key(fields: &Fields) -> anyhow::Result<Record> {
    check_names(fields, &["key", "key_base64", "value", "value_base64", "lease"])?;
    let bytes = |name, encoded| match (string(fields, name)?, base64(fields, encoded)?) {
        (Some(text), None) => Ok(text.into()),
        (None, Some(bytes)) => Ok(bytes),
        _ => Err(anyhow!("expected either \"{name}\" or \"{encoded}\"")),
    };
    let key = bytes("key", "key_base64")?;
    let value = bytes("value", "value_base64")?;
    Ok(Record { key, value, has_lease: has_lease(fields) })
}

fn response_key(fields: &Fields) -> anyhow::Result<Record> {
    check_names(fields, &["key", "value", "lease", "create_revision", "mod_revision", "version"])?;
    let bytes = |name| base64(fields, name).map(Option::unwrap_or_default);
    Ok(Record { key: bytes("key")?, value: bytes("value")?, has_lease: has_lease(fields) })
}

fn has_lease(fields: &Fields) -> bool {
    fields.get("lease").is_some_and(|id| !id.is_null() && id != 0 && id != "0")
}

fn string<'f>(fields: &'f Fields, name: &str) -> anyhow::Result<Option<&'f str>> {
    let text = fields
        .get(name)
        .map(|value| value.as_str().ok_or_else(|| anyhow!("\"{name}\" must be a string")));
    text.transpose()
}

fn base64(fields: &Fields, name: &str) -> anyhow::Result<Option<Vec<u8>>> {
    let bytes = string(fields, name)?.map(|text| STANDARD.decode(text));
    bytes.transpose().map_err(|_| anyhow!("\"{name}\" is not valid base64"))
}

impl<'de> DeserializeSeed<'de> for &mut Reader<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, from: D) -> Result<(), D::Error> {
        from.deserialize_map(self)
    }
}

impl<'de> Visitor<'de> for &mut Reader<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(EXPECTED)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<(), A::Error> {
        let mut fields = Fields::new();
        while let Some(name) = entries.next_key::<String>()? {
            if name == "kvs" && self.place == Place::Start {
                entries.next_value_seed(Kvs(self))?;
            } else if fields.contains_key(&name) {
                return Err(A::Error::custom(format!("the field {} is repeated", quote(name))));
            } else {
                fields.insert(name, entries.next_value()?);
            }
        }
        self.object(&fields).map_err(A::Error::custom)
    }
}

/// Deserializes the `kvs` list of a range response one key at a time, because the list may not fit
/// in memory.
struct Kvs<'r, 'e>(&'r mut Reader<'e>);

impl<'de> DeserializeSeed<'de> for Kvs<'_, '_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, from: D) -> Result<(), D::Error> {
        from.deserialize_seq(self)
    }
}

impl<'de> Visitor<'de> for Kvs<'_, '_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list of keys")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        self.0.place = Place::Kvs;
        while items.next_element_seed(&mut *self.0)?.is_some() {}
        self.0.place = Place::AfterKvs;
        Ok(())
    }
}
