//! Decodes a raft message from the network, using memory in proportion to its encoded size. A
//! message with the process-local field `responses` is refused. The caller must check the sender
//! and the recipient.

use bytes::{Buf, Bytes};
use etch_api::pb::raftpb::Message;
use prost::Message as _;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};

use super::Error;

/// The protobuf field numbers of `entries` and `responses` in `raftpb.Message`.
const ENTRIES: u32 = 7;
const RESPONSES: u32 = 14;

/// The minimum encoded size of a raft entry, which always has data or an index. Refusing shorter
/// entries bounds the memory use, because each decoded entry takes 72 bytes.
const ENTRY_MIN: u64 = 2;

/// Decodes a raft message. Its byte fields share the memory of `bytes`.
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
            // `responses` holds nested messages, which raft uses only for its local storage.
            RESPONSES => return Err(Error::Malformed("a message about storage".to_owned())),
            _ => skip_field(wire_type, field, &mut rest, DecodeContext::default())?,
        }
    }
    Ok(Message::decode(bytes)?)
}
