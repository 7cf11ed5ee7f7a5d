//! Decodes a raft message from the network, with memory bounded by its size. Fields that are local to a process are
//! refused. Not here: checks of sender and recipient.

use bytes::{Buf, Bytes};
use etch_api::pb::raftpb::Message;
use prost::Message as _;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};

use super::Error;

/// The numbers of the fields `entries` and `responses`.
const ENTRIES: u32 = 7;
const RESPONSES: u32 = 14;

/// No entry is shorter: it has data, or an index. A decoded one takes 72 bytes.
const ENTRY_MIN: u64 = 2;

/// Decodes a message; its data share the memory of `bytes`.
pub fn decode(bytes: Bytes) -> Result<Message, Error> {
    let mut rest = &bytes[..];
    while !rest.is_empty() {
        let (field, wire_type) = decode_key(&mut rest)?;
        match field {
            ENTRIES if wire_type == WireType::LengthDelimited => {
                let len = decode_varint(&mut rest)?;
                if len < ENTRY_MIN || len > rest.len() as u64 {
                    return Err(Error::Malformed(format!("an entry of {len} bytes")));
                }
                rest.advance(len as usize);
            }
            // Messages within messages.
            RESPONSES => return Err(Error::Malformed("a message about storage".to_owned())),
            _ => skip_field(wire_type, field, &mut rest, DecodeContext::default())?,
        }
    }
    Ok(Message::decode(bytes)?)
}
