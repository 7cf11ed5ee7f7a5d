//! The decoders of raft's streams between members, with arbitrary bytes in reads of any size.

use bytes::{Bytes, BytesMut};
use etch_api::pb::raftpb::{Entry, Message, MessageType};
use etch_raft_transport::codec::{
    AppendDecoder, AppendEncoder, Decoder, Encoder, Error, MessageDecoder, MessageEncoder,
};

use crate::Target;

/// The first byte selects the kind of stream, and the second byte the size of each read. The rest
/// is the stream.
pub const TARGET: Target = Target { name: "peer", run, seeds, memory: 4 << 20 };

fn run(input: &[u8]) {
    let [kind, size, stream @ ..] = input else { return };
    let decoder = || match kind % 2 {
        0 => Decoder::Append(AppendDecoder::new(1, 2)),
        _ => Decoder::Message(MessageDecoder::default()),
    };
    let at_once = decode(decoder(), stream, stream.len());
    let in_pieces = decode(decoder(), stream, usize::from(*size));
    assert_eq!(at_once, in_pieces, "how it arrives makes no difference");
    let (messages, _) = at_once;
    // An entry with only unknown fields would be encoded as zero bytes, which the decoder refuses.
    let is_empty = |message: &Message| message.entries.contains(&Entry::default());
    if kind % 2 == 1 && !messages.iter().any(is_empty) {
        let again = encode(Encoder::Message(MessageEncoder), &messages);
        assert_eq!(decode(decoder(), &again, again.len()), (messages, None));
    }
}

/// Decodes `stream` in reads of `size` bytes. Returns the messages before the first error, and that
/// error.
fn decode(mut decoder: Decoder, stream: &[u8], size: usize) -> (Vec<Message>, Option<Error>) {
    let mut messages = Vec::new();
    for read in stream.chunks(size.max(1)) {
        decoder.push(Bytes::copy_from_slice(read));
        loop {
            match decoder.decode() {
                Ok(Some(message)) => messages.push(message),
                Ok(None) => break,
                Err(error) => return (messages, Some(error)),
            }
        }
    }
    (messages, None)
}

fn encode(mut encoder: Encoder, messages: &[Message]) -> Vec<u8> {
    let mut out = BytesMut::new();
    messages.iter().for_each(|message| encoder.encode(message, &mut out));
    out.to_vec()
}

fn seeds() -> Vec<Vec<u8>> {
    let append = |index: u64, count: u64| Message {
        r#type: Some(MessageType::MsgApp.into()),
        term: Some(3),
        log_term: Some(3),
        index: Some(index),
        commit: Some(index),
        entries: (1..=count).map(|n| Entry::normal(3, index + n, vec![7; 40].into())).collect(),
        from: Some(1),
        to: Some(2),
        ..Message::default()
    };
    let messages = [append(5, 2), append(7, 3), append(10, 0), append(6, 1)];
    let appends = encode(Encoder::Append(AppendEncoder::default()), &messages);
    let others = encode(Encoder::Message(MessageEncoder), &messages);
    vec![[vec![0, 9], appends].concat(), [vec![1, 9], others].concat()]
}
