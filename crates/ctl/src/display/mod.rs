//! Prints responses in the formats of `--write-out`: simple, fields, json, protobuf and, for some
//! commands, table. Each kind of response has its own submodule.

pub mod auth;
pub mod cluster;
pub mod cluster_status;
pub mod decoded;
pub mod fields;
pub mod json;
mod kv;
mod lease;
pub mod member_status;
pub mod top;
mod usage;
pub mod watch;

pub use etch_cli::print;
use etch_cli::{Failure, Matches};
use prost::{Message, Name};

use crate::bad_feature;

/// An output format (`--write-out`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// Plain text, the default.
    Simple,
    /// One field name and value on each line.
    Fields,
    /// As Go's `encoding/json` writes the messages.
    Json,
    /// The encoded protobuf message.
    Protobuf,
    /// A table with borders.
    Table,
}

/// How answers are printed.
#[derive(Clone, Copy, Debug)]
pub struct Display {
    /// The output format.
    pub format: Format,
    /// `--hex`: print keys, values and IDs in hexadecimal.
    pub hex: bool,
    /// `--print-value-only`: omit the keys in the simple format.
    pub value_only: bool,
    /// The options for printing decoded values. `None` without `--decode`.
    pub decode: Option<etch_values::View>,
}

impl Display {
    /// Reads `--write-out` and `--hex`.
    pub fn new(matches: &Matches) -> Result<Self, Failure> {
        let decodes =
            matches.flags.iter().any(|flag| flag.name == "decode") && matches.is_on("decode");
        let format = match matches.text("write-out") {
            "simple" => Format::Simple,
            "yaml" if decodes => Format::Simple,
            "fields" => Format::Fields,
            "json" => Format::Json,
            "protobuf" => Format::Protobuf,
            "table" => Format::Table,
            _ => return Err(bad_feature("unsupported output format")),
        };
        Ok(Self { format, hex: matches.is_on("hex"), value_only: false, decode: None })
    }

    /// Prints a response in the chosen format. The closures `simple` and `fields` write those two
    /// formats; JSON and protobuf are generated from `message`.
    pub fn message<M: Message + Name>(
        &self,
        message: &M,
        simple: impl FnOnce(&mut Vec<u8>),
        fields: impl FnOnce(&mut Vec<u8>),
    ) -> Result<(), Failure> {
        let mut out = Vec::new();
        match self.format {
            Format::Simple => simple(&mut out),
            Format::Fields => fields(&mut out),
            Format::Json => {
                out = json::message(message, false).into_bytes();
                out.push(b'\n');
            }
            Format::Protobuf => out = message.encode_to_vec(),
            Format::Table => return Err(self.unsupported()),
        }
        print(&out)
    }

    /// Returns whether to print JSON, for a command that otherwise has only the simple format.
    pub fn is_json(&self) -> Result<bool, Failure> {
        match self.format {
            Format::Simple | Format::Json => Ok(self.format == Format::Json),
            _ => Err(self.unsupported()),
        }
    }

    /// Returns the error for a command that does not support the chosen output format.
    pub fn unsupported(&self) -> Failure {
        let name = match self.format {
            Format::Simple => "simple",
            Format::Fields => "fields",
            Format::Json => "json",
            Format::Protobuf => "protobuf",
            Format::Table => "table",
        };
        bad_feature(format!("{name} not supported as output format"))
    }
}
