//! Segments of an archive, after decryption and decompression.

use etch_archive::Segment;

use crate::Target;

/// The input is a segment.
pub const TARGET: Target = Target { name: "segment", run, seeds, memory: 8 << 20 };

fn run(input: &[u8]) {
    let _ = Segment::decode(input.to_vec().into());
}

fn seeds() -> Vec<Vec<u8>> {
    let seed = include_bytes!("segment.bin");
    assert!(Segment::decode(seed[..].into()).is_ok(), "the format of segments has changed");
    vec![seed.to_vec()]
}
