//! Notices the PEM blocks that the reader of TLS files skips without an error. Reading them instead
//! would make a running cluster trust CAs that it has never trusted. No message quotes the text,
//! which may contain a private key.

use std::path::Path;

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

use crate::files::{Named, read_file};

/// Returns a warning if the text has more blocks with this label than are read as a `T`. A text
/// that is not valid PEM gives no warning, because loading it reports that error.
pub(crate) fn skipped<T: PemObject>(pem: Named<'_>, label: &str) -> Option<String> {
    let read = T::pem_slice_iter(pem.text).collect::<Result<Vec<_>, _>>().ok()?.len();
    // Count the BEGIN and END lines, also those in UTF-16 and those of OpenSSL's other formats.
    let text = String::from_utf8_lossy(pem.text).replace('\0', "");
    let lines = text.matches(&format!("{label}--")).count() + text.matches("PKCS7--").count();
    let blocks = lines.div_ceil(2);
    (read < blocks).then(|| {
        format!(
            "{}: {read} of {blocks} PEM blocks can be read: each block needs -----BEGIN {label}----- and \
             -----END {label}----- alone on their lines, in UTF-8 without a byte order mark",
            pem.name
        )
    })
}

/// Whether another certificate begins in the last line of the first certificate. Go then skips the
/// first certificate.
pub(crate) fn spoils_first(pem: Named<'_>) -> bool {
    let text = String::from_utf8_lossy(pem.text);
    let end = text.split(['\r', '\n']).find(|line| line.starts_with("-----END CERTIFICATE-----"));
    end.is_some_and(|line| line.contains("BEGIN CERTIFICATE-"))
}

/// Returns a warning for each file with certificates that are not read. A file that cannot be
/// opened gives no warning, because loading the file reports that error.
pub fn skipped_certificates<'p>(paths: impl IntoIterator<Item = &'p str>) -> Vec<String> {
    let of_file = |name: &str| {
        let text = read_file(Path::new(name)).unwrap_or_default();
        Named { name, text: &text }.skipped_certificates()
    };
    paths.into_iter().filter_map(of_file).collect()
}

impl Named<'_> {
    /// Returns a warning if the text has certificates that are not read.
    pub fn skipped_certificates(self) -> Option<String> {
        skipped::<CertificateDer>(self, "CERTIFICATE")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BLOCK: &str = "-----BEGIN CERTIFICATE-----\nQUJD\n-----END CERTIFICATE-----";

    fn named(text: &str) -> Named<'_> {
        Named { name: "f", text: text.as_bytes() }
    }

    fn other(label: &str) -> String {
        BLOCK.replace("CERTIFICATE", label)
    }

    #[test]
    fn comments_and_other_blocks_cause_no_warning() {
        for text in [
            format!("a CERTIFICATE\n{BLOCK}\n\n{BLOCK}"),
            format!("{BLOCK}\n{BLOCK}\n").replace('\n', " \r\n"),
            format!("{BLOCK}{}", other("PRIVATE KEY")),
            format!("{BLOCK}\n{}", other("CERTIFICATE REQUEST")),
        ] {
            assert_eq!(named(&text).skipped_certificates(), None, "{text}");
            assert!(!spoils_first(named(&text)), "{text}");
        }
    }

    #[test]
    fn each_certificate_is_read_or_reported() {
        let utf16: String = BLOCK.chars().flat_map(|c| [c, '\0']).collect();
        for (text, read, is_spoiled) in [
            (format!("{BLOCK}{BLOCK}\n{BLOCK}"), "2 of 3", true),
            (format!("{BLOCK}\r\n{BLOCK}{BLOCK}"), "2 of 3", false),
            (format!("{}{BLOCK}", other("PRIVATE KEY")), "0 of 1", false),
            (format!("\u{feff}{BLOCK}\n{BLOCK}"), "1 of 2", false),
            (format!("{BLOCK}\n{utf16}"), "1 of 2", false),
            (format!("{BLOCK}\n  {BLOCK}"), "1 of 2", false),
            (format!("{BLOCK}\n{}", other("TRUSTED CERTIFICATE")), "1 of 2", false),
            (format!("-----BEGIN CERTIFICATE-----\nQUJD\n{BLOCK}"), "1 of 2", false),
            (format!("{BLOCK}\nQUJD\n-----END CERTIFICATE-----"), "1 of 2", false),
            (format!("{BLOCK}\n{}", other("PKCS7")), "1 of 2", false),
            (BLOCK.replace(' ', "\u{a0}"), "0 of 1", false),
        ] {
            let warning = named(&text).skipped_certificates().expect(&text);
            assert!(warning.starts_with(&format!("f: {read} PEM")), "{text}: {warning}");
            assert_eq!(spoils_first(named(&text)), is_spoiled, "{text}");
        }
    }
}
