//! Tests of both stream codecs: round trips with the input split at any size, the exact byte
//! layout, and invalid frames. `etch-fuzz` tests random input.

use bytes::{Bytes, BytesMut};
use etch_api::pb::raftpb::{Entry, EntryType, Message, MessageType};

use super::*;

const FROM: u64 = 0xa;
const TO: u64 = 0xb;

fn append(term: u64, log_term: u64, index: u64, count: u64, data: usize) -> Message {
    let data = Bytes::from(vec![7; data]);
    let entries = (1..=count).map(|n| Entry::normal(term, index + n, data.clone())).collect();
    Message {
        r#type: Some(MessageType::MsgApp.into()),
        to: Some(TO),
        from: Some(FROM),
        term: Some(term),
        log_term: Some(log_term),
        index: Some(index),
        entries,
        commit: Some(index),
        ..Message::default()
    }
}

/// Decodes bytes that arrive in pieces of this size.
fn decode(mut decoder: Decoder, bytes: &Bytes, piece: usize) -> Result<Vec<Message>, Error> {
    let mut messages = Vec::new();
    for piece in bytes.chunks(piece) {
        decoder.push(Bytes::copy_from_slice(piece));
        while let Some(message) = decoder.decode()? {
            messages.push(message);
        }
    }
    Ok(messages)
}

fn encode(mut encoder: Encoder, messages: &[Message]) -> Bytes {
    let mut out = BytesMut::new();
    for message in messages {
        if is_link_heartbeat(message) {
            encoder.encode_heartbeat(&mut out);
        } else {
            encoder.encode(message, &mut out);
        }
    }
    out.freeze()
}

#[test]
fn appends_come_back_as_they_were() {
    let messages = [
        append(2, 1, 10, 2, 100),
        // This append continues the previous append, so it gets the compact encoding.
        append(2, 2, 12, 3, 40_000),
        Message::link_heartbeat(),
        append(2, 2, 15, 0, 0),
        // Appends that restart at an earlier index or begin a new term need the full encoding.
        append(2, 2, 12, 1, 1),
        append(3, 2, 13, 1, 1),
        append(3, 3, 14, 1, 1),
    ];
    let bytes = encode(Encoder::Append(AppendEncoder::default()), &messages);
    for piece in [1, 7, 1000, 20_000, bytes.len()] {
        let decoder = Decoder::Append(AppendDecoder::new(FROM, TO));
        assert_eq!(decode(decoder, &bytes, piece).as_deref(), Ok(&messages[..]), "{piece}");
    }
}

#[test]
fn messages_come_back_as_they_were() {
    let vote = Message {
        r#type: Some(MessageType::MsgVote.into()),
        context: Some(Bytes::from_static(b"CampaignTransfer")),
        ..append(5, 4, 9, 0, 0)
    };
    let messages = [vote, Message::link_heartbeat(), append(2, 1, 10, 2, 30_000)];
    let bytes = encode(Encoder::Message(MessageEncoder), &messages);
    for piece in [1, 7, 1000, 20_000, bytes.len()] {
        let decoder = Decoder::Message(MessageDecoder::default());
        assert_eq!(decode(decoder, &bytes, piece).as_deref(), Ok(&messages[..]), "{piece}");
    }
}

/// Checks the encoded frames byte for byte.
#[test]
fn frames_have_their_layout() {
    let heartbeat = encode(Encoder::Message(MessageEncoder), &[Message::link_heartbeat()]);
    assert_eq!(heartbeat[..], [0, 0, 0, 0, 0, 0, 0, 2, 8, 8]);
    let messages = [Message::link_heartbeat(), append(1, 1, 4, 0, 0), append(1, 1, 4, 1, 0)];
    let bytes = encode(Encoder::Append(AppendEncoder::default()), &messages);
    let whole = prost::Message::encode_to_vec(&messages[1]);
    let (begin, short) = bytes.split_at(1 + 9 + whole.len());
    assert_eq!(begin[..10], [0, 2, 0, 0, 0, 0, 0, 0, 0, whole.len() as u8]);
    assert_eq!(begin[10..], whole);
    let number = |n: u8| [0, 0, 0, 0, 0, 0, 0, n];
    let entry = [16, 1, 24, 5];
    let expected = [&[1][..], &number(1), &number(4), &entry, &number(4)].concat();
    assert_eq!(short, expected);
}

/// etcd before 3.7 also encodes fields whose value is zero. Its link heartbeats must be recognized
/// too.
#[test]
fn a_heartbeat_with_zeros_is_one() {
    let old = Message {
        to: Some(0),
        from: Some(0),
        term: Some(0),
        snapshot: Some(Default::default()),
        ..Message::link_heartbeat()
    };
    assert!(is_link_heartbeat(&old));
    assert!(!is_link_heartbeat(&Message { from: Some(1), ..old }));
}

#[test]
fn i5386_frames_that_no_member_sends_end_the_stream() {
    let number = |n: u64| n.to_be_bytes().to_vec();
    let entry =
        prost::Message::encode_to_vec(&Entry::typed(EntryType::EntryNormal, 1, 9, Bytes::new()));
    let sized = |bytes: &[u8]| [number(bytes.len() as u64), bytes.to_vec()].concat();
    let vote = Message { r#type: Some(MessageType::MsgVote.into()), ..Message::default() };
    let vote = prost::Message::encode_to_vec(&vote);
    let gap = Message { index: Some(3), ..append(1, 1, 4, 1, 0) };
    let gap = prost::Message::encode_to_vec(&gap);
    for (bytes, error) in [
        (vec![3], Error::UnknownFrame(3)),
        ([vec![1], number(u64::MAX)].concat(), Error::TooLarge(u64::MAX)),
        ([vec![1], number(1), number(1 << 40)].concat(), Error::TooLarge(1 << 40)),
        ([vec![2], number(1 << 30)].concat(), Error::TooLarge(1 << 30)),
        ([vec![2], sized(&vote)].concat(), Error::NotAppend),
        ([vec![2], sized(&gap)].concat(), Error::Gap(5)),
        ([vec![1], number(1), sized(&entry), number(0)].concat(), Error::Gap(9)),
    ] {
        let decoder = Decoder::Append(AppendDecoder::new(FROM, TO));
        assert_eq!(decode(decoder, &Bytes::from(bytes), 1 << 20), Err(error));
    }
    let garbage = [vec![1], number(1), sized(&[0xff; 3])].concat();
    let decoder = Decoder::Append(AppendDecoder::new(FROM, TO));
    assert!(matches!(decode(decoder, &Bytes::from(garbage), 1 << 20), Err(Error::Malformed(_))));
    let decoder = Decoder::Message(MessageDecoder::default());
    let bytes = Bytes::from(number(MAX_MESSAGE + 1));
    assert_eq!(decode(decoder, &bytes, 8), Err(Error::TooLarge(MAX_MESSAGE + 1)));
}
