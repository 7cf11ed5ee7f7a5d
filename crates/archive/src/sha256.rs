//! SHA-256 for all objects of the archive. It comes from aws-lc, which is faster than the `sha2`
//! crate on processors without SHA instructions.

use std::io;

use aws_lc_rs::digest::{Context, SHA256};

/// A running SHA-256.
#[derive(Clone)]
pub(crate) struct Sha256(Context);

impl Sha256 {
    pub fn new() -> Self {
        Self(Context::new(&SHA256))
    }

    /// Returns the hash of the concatenated `parts`, in hexadecimal.
    pub fn hex_of(parts: &[&[u8]]) -> String {
        let mut sum = Self::new();
        parts.iter().for_each(|part| sum.update(part));
        sum.hex()
    }

    pub fn update(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    /// Returns the hash of the bytes so far.
    pub fn bytes(&self) -> Vec<u8> {
        self.0.clone().finish().as_ref().to_vec()
    }

    /// Returns the hash of the bytes so far, in hexadecimal.
    pub fn hex(&self) -> String {
        self.bytes().iter().map(|byte| format!("{byte:02x}")).collect()
    }
}

impl io::Write for Sha256 {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.update(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hash_of_parts_is_the_standard_hash_of_the_whole() {
        let abc = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
        assert_eq!(Sha256::hex_of(&[b"a", b"", b"bc"]), abc);
    }
}
