//! The SHA-256 that `snapshot save` appends to a database.

use std::path::Path;

use anyhow::{anyhow, bail};
use etch_disk::fs::File;
use sha2::{Digest as _, Sha256};

/// Bytes of the digest at a snapshot's end.
pub const DIGEST: u64 = 32;
/// The size of a database file without a digest is a multiple of this value, for any page size.
const SECTOR: u64 = 512;
/// Bytes read at a time.
const PIECE: usize = 1 << 20;

/// The length of the database in a file of this length, and whether a digest follows it.
pub fn split(len: u64) -> (u64, bool) {
    let has_digest = len % SECTOR == DIGEST;
    (if has_digest { len - DIGEST } else { len }, has_digest)
}

/// Checks the digest of a snapshot. False for a file without one: a database that was copied from a data directory, or
/// a snapshot that was cut at the end of a page, which look the same.
///
/// # Errors
/// The digest is wrong, or the file's length is neither that of a snapshot nor that of a database.
pub fn check(source: &dyn File, path: &Path) -> anyhow::Result<bool> {
    let (len, has_digest) = split(source.len()?);
    if len % SECTOR != 0 {
        bail!("{} is truncated: no snapshot has {len} bytes", path.display());
    }
    if has_digest {
        read(source, path, true, |_, _| Ok(()))?;
    }
    Ok(has_digest)
}

/// Turns a database file into a snapshot by appending its SHA-256, and syncs the file.
pub fn append(file: &dyn File, path: &Path) -> anyhow::Result<()> {
    let mut sum = Sha256::new();
    read(file, path, false, |_, piece| {
        sum.update(piece);
        Ok(())
    })?;
    let written = file.len().and_then(|len| file.write_at(&sum.finalize(), len));
    Ok(written.and_then(|()| file.sync())?)
}

/// Passes the database to `take` in chunks, each with its offset. With `is_checked` the trailing
/// digest is verified.
///
/// # Errors
/// Returns etcd's message for a wrong digest, or the error from `take` or the disk.
pub fn read(
    source: &dyn File,
    path: &Path,
    is_checked: bool,
    mut take: impl FnMut(u64, &[u8]) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let (len, _) = split(source.len()?);
    let mut sum = is_checked.then(Sha256::new);
    let mut at = 0;
    let mut piece = vec![0; PIECE];
    while at < len {
        let want = PIECE.min(usize::try_from(len - at).unwrap_or(PIECE));
        let got = source.read_at(&mut piece[..want], at)?;
        if got == 0 {
            bail!("{} ends while it is read", path.display());
        }
        if let Some(sum) = &mut sum {
            sum.update(&piece[..got]);
        }
        take(at, &piece[..got])?;
        at += got as u64;
    }
    let Some(sum) = sum else { return Ok(()) };
    let mut want = [0; DIGEST as usize];
    source.read_at(&mut want, len)?;
    let got: [u8; DIGEST as usize] = sum.finalize().into();
    if want == got {
        return Ok(());
    }
    Err(anyhow!("expected sha256 {}, got {}", numbers(&want), numbers(&got)))
}

/// Bytes as Go prints a list of numbers.
fn numbers(bytes: &[u8]) -> String {
    let numbers: Vec<String> = bytes.iter().map(u8::to_string).collect();
    format!("[{}]", numbers.join(" "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digests_are_printed_as_go_prints_them() {
        assert_eq!(numbers(&[1, 255, 0]), "[1 255 0]");
    }
}
