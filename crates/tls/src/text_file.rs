//! Reads the credentials that operators write with an editor. Members, the gRPC proxy and `etchctl`
//! all read their password files here, so that one file works for all of them.

use anyhow::{anyhow, ensure};

/// Reads a file or a pipe as UTF-8.
///
/// # Errors
/// The file cannot be read, or has another encoding.
pub fn read(path: &str) -> anyhow::Result<String> {
    decode(path, crate::files::read(path)?)
}

fn decode(path: &str, bytes: Vec<u8>) -> anyhow::Result<String> {
    // Also reject NUL bytes, because UTF-16 without a byte order mark can pass as valid UTF-8.
    let text = String::from_utf8(bytes).ok().filter(|text| !text.contains('\0'));
    text.ok_or_else(|| anyhow!("{path} has another encoding; save it as UTF-8"))
}

/// Returns `true` for white space, a byte order mark or a zero-width space.
pub fn is_blank(c: char) -> bool {
    c.is_whitespace() || matches!(c, '\u{feff}' | '\u{200b}')
}

/// Reads a password file. The password is the text without surrounding blanks, and may be empty.
///
/// # Errors
/// The file cannot be read, is not UTF-8, or has a second line of text.
pub fn read_password(path: &str) -> anyhow::Result<String> {
    parse_password(path, crate::files::read(path)?)
}

/// Like [`read_password`], for the contents of a file that has been read.
///
/// # Errors
/// The contents are not UTF-8, or have a second line of text.
pub fn parse_password(path: &str, bytes: Vec<u8>) -> anyhow::Result<String> {
    let text = decode(path, bytes)?;
    let password = text.trim_matches(is_blank);
    ensure!(
        !password.contains(['\n', '\r']),
        "{path} has several lines; a password file must contain only the password"
    );
    Ok(password.to_owned())
}
