//! Reads the PEM key files that are not for TLS connections, such as the keys that sign tokens.
//! No error quotes the text, which may contain a private key.

use anyhow::anyhow;

/// Returns the label and the contents of the first PEM block in a key file.
///
/// # Errors
/// The text has no valid block.
pub fn first_block(text: &[u8]) -> anyhow::Result<(String, Vec<u8>)> {
    // The `pem` crate takes everything before an empty line for headers. Go takes only the lines
    // with a colon for headers, and allows empty lines anywhere.
    let is_data = |line: &&[u8]| !line.trim_ascii().is_empty() && !line.contains(&b':');
    let without_headers = || {
        let lines = text.split_inclusive(|byte| *byte == b'\n');
        pem::parse(lines.filter(is_data).collect::<Vec<_>>().concat())
    };
    // The crate's errors quote the text.
    let block = pem::parse(text).or_else(|_| without_headers()).map_err(|error| match error {
        pem::PemError::InvalidData(_) => anyhow!("a PEM block is not base64"),
        _ => anyhow!("it has no PEM block with matching BEGIN and END lines"),
    })?;
    Ok((block.tag().to_owned(), block.into_contents()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_file_may_have_empty_lines_headers_or_a_single_line() {
        for body in [
            "\nQUJD\nREVG\n\n",
            "\r\nQUJD\r\n\r\nREVG\r\n",
            "\nComment: a\nQUJDREVG\n",
            "\nComment: a\n\nQUJDREVG\n\n",
            " QUJD REVG ",
        ] {
            let text = format!("\u{feff}-----BEGIN KEY-----{body}-----END KEY-----");
            let block = first_block(text.as_bytes()).expect(body);
            assert_eq!(block, ("KEY".to_owned(), b"ABCDEF".to_vec()));
        }
        assert!(first_block(b"key: -----BEGIN KEY----- QUJD -----END KEY-----").is_ok());
    }
}
