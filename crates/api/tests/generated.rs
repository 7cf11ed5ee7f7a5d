//! Checks that `src/generated` matches `proto/`. protox parses the proto files, prost-build
//! generates the messages, and the other files derive from the descriptors. The output is checked
//! in, so that a build of etch compiles neither protox nor prost-build.
//!
//! No service stubs are generated; a crate that needs them can use `pb::FILE_DESCRIPTOR_SET`. The
//! output also has a table of all message fields, which `decode` and `canonical` use.

use std::{collections::BTreeMap, env, error::Error, fmt::Write, fs, path::Path};

use prost::Message;
use prost_types::{DescriptorProto, FileDescriptorSet};

/// The top-level proto files. Their imports are in the same directory.
const PROTOS: &[&str] = &[
    "rpc.proto",
    "raft_internal.proto",
    "metadata.proto",
    "lock.proto",
    "election.proto",
    "health.proto",
    "lease.proto",
    "wal.proto",
    "snap.proto",
    "ledger.proto",
];

/// The content of each generated file, by file name.
type Files = BTreeMap<String, Vec<u8>>;

/// The fields of each message, by the message's full name. A field is its number, its descriptor
/// type code, its label, and the name of its message or enum type.
type Fields = BTreeMap<String, Vec<(i32, i32, &'static str, String)>>;

/// With `ETCH_GENERATE` set, as `cargo xtask generate` does, the files are written instead of compared.
#[test]
fn the_checked_in_code_is_made_of_the_protos() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let checked_in = root.join("src").join("generated");
    let made = generate(&root.join("proto")).expect("the protos compile");
    if env::var_os("ETCH_GENERATE").is_some() {
        for name in read(&checked_in).keys().filter(|name| !made.contains_key(*name)) {
            fs::remove_file(checked_in.join(name)).expect("it was listed");
        }
        for (name, content) in &made {
            fs::write(checked_in.join(name), content).expect("the directory is there");
        }
        return;
    }
    let found = read(&checked_in);
    assert!(found.keys().eq(made.keys()), "{:?}, not {:?}", found.keys(), made.keys());
    for (name, content) in &made {
        assert!(found[name] == *content, "{name} is out of date: run `cargo xtask generate`");
    }
}

fn read(dir: &Path) -> Files {
    let entries = fs::read_dir(dir).expect("the directory is there");
    let files = entries.map(|entry| {
        let entry = entry.expect("it can be listed");
        let content = fs::read(entry.path()).expect("it can be read");
        (entry.file_name().into_string().expect("our own names"), content)
    });
    files.collect()
}

fn generate(protos: &Path) -> Result<Files, Box<dyn Error>> {
    let descriptors = protox::compile(PROTOS, [protos])?;
    let mut fields = Fields::new();
    for file in &descriptors.file {
        for message in &file.message_type {
            gather(file.package(), message, &mut fields);
        }
    }
    let mut files = Files::from([
        ("descriptors.bin".to_owned(), descriptors.encode_to_vec()),
        ("schema.rs".to_owned(), schema(&fields)?.into_bytes()),
    ]);
    let out = tempfile::tempdir()?;
    messages(descriptors, out.path())?;
    files.extend(read(out.path()));
    Ok(files)
}

fn messages(descriptors: FileDescriptorSet, out: &Path) -> Result<(), Box<dyn Error>> {
    let mut config = prost_build::Config::new();
    // Hide the messages of the raft log from the docs. The client re-exports their package, but
    // they are not part of the client's API.
    for name in [
        "DowngradeVersionTestRequest",
        "EmptyResponse",
        "InternalAuthenticateRequest",
        "InternalRaftRequest",
        "LeaseCheckpoint",
        "LeaseCheckpointRequest",
        "LeaseCheckpointResponse",
        "Metadata",
        "RequestHeader",
    ] {
        config.type_attribute(format!(".etcdserverpb.{name}"), "#[doc(hidden)]");
    }
    config
        // Use `Bytes` for bytes fields, so that a decoded value shares the request's buffer.
        .bytes(["."])
        // Maps in key order: encoding must not depend on a hash seed.
        .btree_map(["."])
        // The table of fields is looked up by a message's name.
        .enable_type_names()
        // `secret.rs` implements `Debug` for these messages, to keep passwords and tokens out of
        // logs.
        .skip_debug([
            ".authpb.User",
            ".etcdserverpb.AuthenticateRequest",
            ".etcdserverpb.AuthenticateResponse",
            ".etcdserverpb.AuthUserAddRequest",
            ".etcdserverpb.AuthUserChangePasswordRequest",
            ".etcdserverpb.InternalAuthenticateRequest",
        ])
        .out_dir(out)
        .compile_fds(descriptors)?;
    Ok(())
}

fn gather(within: &str, message: &DescriptorProto, fields: &mut Fields) {
    const REPEATED: i32 = 3;
    let name = format!("{within}.{}", message.name());
    for nested in &message.nested_type {
        gather(&name, nested, fields);
    }
    let of_message = message.field.iter().map(|field| {
        let kind = field.r#type.unwrap_or_default();
        let named = field.type_name().trim_start_matches('.').to_owned();
        let label = match (field.label, field.oneof_index) {
            (Some(REPEATED), _) => "Repeated",
            (_, Some(_)) => "Oneof",
            (_, None) => "Single",
        };
        (field.number(), kind, label, named)
    });
    fields.insert(name, of_message.collect());
}

/// Renders the field table as Rust source, ordered by message name.
fn schema(fields: &Fields) -> Result<String, Box<dyn Error>> {
    let at: BTreeMap<&str, usize> =
        fields.keys().enumerate().map(|(at, name)| (name.as_str(), at)).collect();
    let mut rust = String::from("// This file is @generated from the descriptors.\n&[\n");
    for (name, fields) in fields {
        write!(rust, "(\"{name}\", &[")?;
        for (number, kind, label, named) in fields {
            let kind = match (kind, *label == "Repeated") {
                (3 | 4 | 18, false) => "Varint".to_owned(),
                (5 | 13 | 14 | 17, false) => "Varint32".to_owned(),
                (8, false) => "Bool".to_owned(),
                (3 | 4 | 5 | 8 | 13 | 14 | 17 | 18, true) => "Varints".to_owned(),
                (9, _) => "Text".to_owned(),
                (12, _) => "Blob".to_owned(),
                (11, _) => format!("Nested({})", at[named.as_str()]),
                (other, _) => return Err(format!("{name}: no rule for type {other}").into()),
            };
            write!(rust, "({number}, {kind}, {label}), ")?;
        }
        rust.push_str("]),\n");
    }
    rust.push_str("]\n");
    Ok(rust)
}
