//! Builds the object of a segment from entries that are added in pieces.
//!
//! Each piece is compressed into its own zstd frame while it is still in the CPU's cache. The header
//! depends on all entries, so its frame is compressed last, and put in front of the other frames.

use bytes::{Bytes, BytesMut};
use etch_api::pb::raftpb::Entry;
use prost::Message as _;

use crate::Codec;
use crate::codec::Compressor;
use crate::format::{Fingerprint, Header, is_request};

/// The segment that is being built. The buffers are reused for the next segment, which avoids page
/// faults.
#[derive(Default)]
pub(super) struct Draft {
    /// The index of the last entry that was added.
    pub last: Option<u64>,
    /// The total payload size of the entries.
    pub data_bytes: u64,
    /// The last entries, back to at least the last request. Only they determine the fingerprint.
    newest: Vec<Entry>,
    /// The piece that is compressed next.
    piece: Vec<u8>,
    /// The compressed entries.
    frames: Vec<u8>,
    compressor: Compressor,
    object: BytesMut,
}

impl Draft {
    /// Begins a new segment.
    pub fn clear(&mut self) {
        self.last = None;
        self.data_bytes = 0;
        self.newest.clear();
        self.frames.clear();
    }

    /// Adds entries, which must not be empty. Returns their encoded size.
    pub fn add(&mut self, mut entries: Vec<Entry>) -> usize {
        self.piece.clear();
        for entry in &entries {
            entry.encode_length_delimited(&mut self.piece).expect("a vector grows");
            self.data_bytes += entry.data().len() as u64;
            self.last = Some(entry.index());
        }
        self.compressor.append_frame(&self.piece, &mut self.frames);
        if let Some(at) = entries.iter().rposition(is_request) {
            entries.drain(..at);
            self.newest.clear();
        }
        self.newest.append(&mut entries);
        self.piece.len()
    }

    /// Returns the log's fingerprint after the entries. `previous` is the fingerprint before them.
    pub fn fingerprint(&self, previous: &Fingerprint) -> Fingerprint {
        previous.after(&self.newest)
    }

    /// Returns the compressed and encrypted segment.
    pub fn finish(&mut self, header: &Header, codec: &Codec) -> Bytes {
        let mut first_frame = Vec::new();
        self.compressor.append_frame(&header.encode(), &mut first_frame);
        codec.encrypt_frames(&[&first_frame, &self.frames], &mut self.object)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Mark, Segment};

    #[test]
    fn a_segment_has_the_same_content_for_any_size_of_the_pieces() {
        // Entries without data are not requests, so the fingerprint begins at entry 4.
        let values = ["a", "", "b", "c", "", "", ""];
        let entries: Vec<Entry> =
            (1..).zip(values).map(|(index, value)| Entry::normal(2, index, value.into())).collect();
        let codec = Codec::unencrypted();
        let previous = Fingerprint::default();
        let mut draft = Draft::default();
        for size in 1..=entries.len() {
            draft.clear();
            for piece in entries.chunks(size) {
                draft.add(piece.to_vec());
            }
            assert_eq!((draft.last, draft.data_bytes), (Some(7), 3));
            let header = Header {
                timeline: 1,
                first: 1,
                previous: previous.clone(),
                fingerprint: draft.fingerprint(&previous),
                uploader: 1,
                log_bytes: draft.data_bytes,
                marks: vec![Mark { index: 7, ..Mark::default() }],
                count: 1,
                previous_first: Some(0),
                untimed: 0,
                jumps: Vec::new(),
            };
            let object = draft.finish(&header, &codec);
            let decode = |object: &[u8]| Segment::decode(codec.decode_all("o", object).ok()?).ok();
            let segment = decode(&object).unwrap();
            assert_eq!((&segment.header, &segment.entries), (&header, &entries));
            assert_eq!(header.fingerprint.from, 4);
            // Without encryption, zstd does not notice a cut between two frames.
            assert!((0..object.len()).all(|cut| decode(&object[..cut]).is_none()));
        }
    }
}
