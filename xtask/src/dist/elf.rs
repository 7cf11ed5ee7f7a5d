//! Reads the CPU architecture, the dynamic loader and the build ID from an ELF executable.

use anyhow::anyhow;

/// A CPU architecture, with its ELF machine number and its names in Rust and Go.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Processor {
    number: u16,
    /// The architecture's name in Rust target triples.
    pub rust: &'static str,
    /// The name in images and Debian packages, which is Go's.
    pub go: &'static str,
}

const PROCESSORS: [Processor; 2] = [
    Processor { number: 62, rust: "x86_64", go: "amd64" },
    Processor { number: 183, rust: "aarch64", go: "arm64" },
];

/// Converts Rust's name of an architecture to the name that Go, Debian and container images use.
pub fn go_name(rust: &str) -> &str {
    PROCESSORS.iter().find(|known| known.rust == rust).map_or(rust, |known| known.go)
}

/// The ELF segment types `PT_INTERP` and `PT_NOTE`.
const INTERPRETER: usize = 3;
const NOTES: usize = 4;
/// The ELF note type `NT_GNU_BUILD_ID`.
const BUILD_ID: usize = 3;

/// The properties of an executable, from its ELF headers.
#[derive(Debug, PartialEq, Eq)]
pub struct Elf {
    pub processor: Processor,
    /// The path of the dynamic loader, or `None` for a static executable.
    pub loader: Option<String>,
    /// The GNU build ID in hexadecimal.
    pub build_id: Option<String>,
}

/// Reads the headers of a program for 64-bit Linux.
pub fn read(file: &[u8]) -> anyhow::Result<Elf> {
    parse(file).ok_or_else(|| anyhow!("not a program for 64-bit Linux on x86-64 or arm64"))
}

fn parse(file: &[u8]) -> Option<Elf> {
    if !file.starts_with(b"\x7fELF\x02\x01") {
        return None;
    }
    let machine = number(file, 18, 2)?;
    let processor = PROCESSORS.into_iter().find(|known| usize::from(known.number) == machine)?;
    let mut elf = Elf { processor, loader: None, build_id: None };
    let size = number(file, 54, 2)?;
    let count = number(file, 56, 2)?;
    let headers = file.get(number(file, 32, 8)?..)?.get(..size * count)?;
    for header in headers.chunks(size.max(1)) {
        let content = file.get(number(header, 8, 8)?..)?.get(..number(header, 32, 8)?)?;
        match number(header, 0, 4)? {
            INTERPRETER => {
                let path = content.trim_suffix(b"\0");
                elf.loader = Some(String::from_utf8_lossy(path).into_owned());
            }
            NOTES => elf.build_id = elf.build_id.or_else(|| build_id(content)),
            _ => {}
        }
    }
    Some(elf)
}

fn build_id(mut notes: &[u8]) -> Option<String> {
    loop {
        let name = number(notes, 0, 4)?;
        let value = number(notes, 4, 4)?;
        let kind = number(notes, 8, 4)?;
        let rest = notes.get(12..)?;
        let begins = name.next_multiple_of(4);
        if kind == BUILD_ID && rest.starts_with(b"GNU\0") {
            let id = rest.get(begins..)?.get(..value)?;
            return Some(id.iter().map(|byte| format!("{byte:02x}")).collect());
        }
        notes = rest.get(begins..)?.get(value.next_multiple_of(4)..)?;
    }
}

/// A little-endian number of `size` bytes.
fn number(bytes: &[u8], at: usize, size: usize) -> Option<usize> {
    let bytes = bytes.get(at..)?.get(..size)?;
    Some(bytes.iter().rev().fold(0, |sum, byte| sum << 8 | usize::from(*byte)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_very_program_is_read() {
        let file = std::fs::read(std::env::current_exe().expect("a path")).expect("readable");
        let elf = read(&file).expect("a program");
        assert_eq!(elf.processor.rust, std::env::consts::ARCH);
        assert!(elf.loader.is_some_and(|path| path.contains("ld-")), "tests have shared libraries");
        assert!(elf.build_id.is_none_or(|id| id.len() >= 16));
    }

    #[test]
    fn notes_are_passed_over_until_the_build_id() {
        let other =
            [5, 0, 0, 0, 1, 0, 0, 0, 1, 0, 0, 0, b'o', b't', b'h', b'e', b'r', 0, 0, 0, 7, 0, 0, 0];
        let id = [4, 0, 0, 0, 3, 0, 0, 0, 3, 0, 0, 0, b'G', b'N', b'U', 0, 0xab, 0x01, 0xff, 0];
        assert_eq!(build_id(&[&other[..], &id].concat()).as_deref(), Some("ab01ff"));
        assert_eq!(build_id(&other), None);
    }

    #[test]
    fn what_is_no_program_is_refused() {
        let file = std::fs::read(std::env::current_exe().expect("a path")).expect("readable");
        for bytes in [&b"#!/bin/sh"[..], &file[..40], &file[..64], b""] {
            assert!(read(bytes).is_err());
        }
    }
}
