//! Finds the PEM blocks that the reader of TLS files skips, and says how to correct each block.
//! No message quotes the text, which may contain a private key.

use std::fmt;
use std::path::Path;

use crate::files::{Named, read_file};

/// The label of a certificate's PEM block.
pub(crate) const CERTIFICATE: &str = "CERTIFICATE";
/// The label of a revocation list's PEM block.
pub(crate) const REVOCATION_LIST: &str = "X509 CRL";

/// A PEM block that is in a file, but is not read.
#[derive(Debug)]
pub(crate) struct Skipped<'t> {
    file: &'t str,
    /// The line in which the block begins, or else ends, counted from 1.
    line: usize,
    label: &'static str,
    fault: Fault,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    /// The block begins in the last line of the file's first block with this label.
    JoinedToFirst,
    /// The block begins in the last line of another block.
    Joined,
    ByteOrderMark,
    FirstLine,
    NoBegin,
    NoEnd,
    Pkcs7,
}

impl Skipped<'_> {
    /// Whether Go skips the file's first block with this label as well, because text follows its end.
    pub(crate) fn spoils_first(&self) -> bool {
        self.fault == Fault::JoinedToFirst
    }
}

impl fmt::Display for Skipped<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { file, line, label, fault } = self;
        let what = if *label == CERTIFICATE { "certificate" } else { "revocation list" };
        write!(f, "{file}:{line}: the {what} in this line is not read: ")?;
        match fault {
            Fault::JoinedToFirst | Fault::Joined => {
                f.write_str("add a line break before -----BEGIN")
            }
            Fault::ByteOrderMark => f.write_str("save it as UTF-8 without a byte order mark"),
            Fault::FirstLine => write!(f, "the whole line must be -----BEGIN {label}-----"),
            Fault::NoBegin => write!(f, "the line -----BEGIN {label}----- is missing"),
            Fault::NoEnd => write!(f, "the line -----END {label}----- is missing"),
            Fault::Pkcs7 => f.write_str("convert it with openssl pkcs7 -print_certs"),
        }
    }
}

/// Finds the blocks with this label that the reader of TLS files skips without an error. Reading
/// them instead would make a running cluster trust CAs that it has never trusted.
pub(crate) fn skipped<'t>(pem: Named<'t>, label: &'static str) -> Vec<Skipped<'t>> {
    let (begin, end) = (format!("-----BEGIN {label}-----"), format!("-----END {label}-----"));
    let mut found = Vec::new();
    let mut report = |line, fault| found.push(Skipped { file: pem.name, line, label, fault });
    // The line in which the current block has begun, if the block has this label.
    let mut open = None;
    let mut is_first = true;
    // Whether the current block has been reported because of its first line.
    let mut is_reported = false;
    let text = String::from_utf8_lossy(pem.text);
    let lines = text.split('\n').zip(1..);
    for (line, number) in lines.flat_map(|(line, n)| line.split('\r').map(move |part| (part, n))) {
        if line.starts_with("-----BEGIN ")
            && let Some(begun) = open.take()
        {
            report(begun, Fault::NoEnd);
        }
        let is_end = line.starts_with(&end) && open.take().is_some();
        if line.starts_with(&end) && !is_reported && !is_end {
            report(number, Fault::NoBegin);
        }
        is_reported &= !line.contains("-----END");
        if line.trim_end_matches(' ') == begin {
            (open, is_reported) = (Some(number), false);
        } else if mentions_begin(line, label) {
            let fault = if is_end && is_first {
                Fault::JoinedToFirst
            } else if line.starts_with("-----END ") {
                Fault::Joined
            } else if line.contains(['\u{feff}', '\0']) {
                Fault::ByteOrderMark
            } else {
                Fault::FirstLine
            };
            report(number, fault);
            is_reported = true;
        } else if label == CERTIFICATE && line.contains("-----BEGIN PKCS7") {
            report(number, Fault::Pkcs7);
        }
        is_first &= !is_end;
    }
    found
}

/// Whether a line has the words that begin a block with this label, also in UTF-16 or with
/// OpenSSL's other labels for certificates.
fn mentions_begin(line: &str, label: &str) -> bool {
    line.replace('\0', "").replace('\u{a0}', " ").split("BEGIN ").skip(1).any(|words| {
        let rest = ["", "TRUSTED ", "X509 "]
            .iter()
            .find_map(|prefix| words.strip_prefix(prefix)?.strip_prefix(label));
        rest.is_some_and(|rest| !rest.starts_with(" REQUEST"))
    })
}

/// Returns a warning for each certificate in these files that is not read. A file that cannot be
/// read gives no warning, because loading the file reports that error.
pub fn skipped_certificates<'p>(paths: impl IntoIterator<Item = &'p str>) -> Vec<String> {
    let of_file = |name: &str| {
        let text = read_file(Path::new(name)).unwrap_or_default();
        Named { name, text: &text }.skipped_certificates()
    };
    paths.into_iter().flat_map(of_file).collect()
}

impl Named<'_> {
    /// Returns a warning for each certificate in the text that is not read.
    pub fn skipped_certificates(self) -> Vec<String> {
        skipped(self, CERTIFICATE).iter().map(ToString::to_string).collect()
    }
}

#[cfg(test)]
mod tests {
    use rustls::pki_types::CertificateDer;
    use rustls::pki_types::pem::PemObject as _;

    use super::*;

    const BLOCK: &str = "-----BEGIN CERTIFICATE-----\nQUJD\n-----END CERTIFICATE-----";

    #[test]
    fn each_certificate_is_read_or_reported() {
        let utf16: String = BLOCK.chars().flat_map(|c| [c, '\0']).collect();
        let other = |label| BLOCK.replace("CERTIFICATE", label);
        for (text, count, want) in [
            (format!("a comment\n{BLOCK}\n\n{BLOCK}"), 2, vec![]),
            (format!("{BLOCK}\n{BLOCK}\n").replace('\n', " \r\n"), 2, vec![]),
            (format!("{BLOCK}{}", other("PRIVATE KEY")), 1, vec![]),
            (format!("{BLOCK}\n{}", other("CERTIFICATE REQUEST")), 1, vec![]),
            (format!("{BLOCK}{BLOCK}\n{BLOCK}"), 3, vec![(3, Fault::JoinedToFirst)]),
            (format!("{BLOCK}\r\n{BLOCK}{BLOCK}"), 3, vec![(6, Fault::Joined)]),
            (format!("{}{BLOCK}", other("PRIVATE KEY")), 1, vec![(3, Fault::Joined)]),
            (format!("\u{feff}{BLOCK}\n{BLOCK}"), 2, vec![(1, Fault::ByteOrderMark)]),
            (format!("{BLOCK}\n{utf16}"), 2, vec![(4, Fault::ByteOrderMark)]),
            (format!("{BLOCK}\n  {BLOCK}"), 2, vec![(4, Fault::FirstLine)]),
            (format!("{BLOCK}\n{}", other("TRUSTED CERTIFICATE")), 2, vec![(4, Fault::FirstLine)]),
            (format!("-----BEGIN CERTIFICATE-----\nQUJD\n{BLOCK}"), 2, vec![(1, Fault::NoEnd)]),
            (format!("{BLOCK}\nQUJD\n-----END CERTIFICATE-----"), 2, vec![(5, Fault::NoBegin)]),
            (format!("{BLOCK}\n{}", other("PKCS7")), 2, vec![(4, Fault::Pkcs7)]),
            (BLOCK.replace(' ', "\u{a0}"), 1, vec![(1, Fault::FirstLine)]),
            (
                format!(" {}\nQUJD\n-----END CERTIFICATE-----", BLOCK.replace('\n', "\n ")),
                2,
                vec![(1, Fault::FirstLine), (5, Fault::NoBegin)],
            ),
        ] {
            let found = skipped(Named { name: "f", text: text.as_bytes() }, CERTIFICATE);
            assert_eq!(Vec::from_iter(found.iter().map(|s| (s.line, s.fault))), want, "{text}");
            let read = CertificateDer::pem_slice_iter(text.as_bytes()).flatten().count();
            assert_eq!(read + found.len(), count, "{text}");
        }
    }
}
