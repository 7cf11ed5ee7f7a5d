//! Reads the credentials that operators write with an editor. Members, the gRPC proxy and `etchctl`
//! all read their password files here, so that one file works for all of them.

use anyhow::anyhow;

/// Reads a file or a pipe as UTF-8.
///
/// # Errors
/// The file cannot be read, or has another encoding.
pub fn read(path: &str) -> anyhow::Result<String> {
    // Also reject NUL bytes, because UTF-16 without a byte order mark can pass as valid UTF-8.
    let text =
        String::from_utf8(crate::files::read(path)?).ok().filter(|text| !text.contains('\0'));
    text.ok_or_else(|| anyhow!("{path} has another encoding; save it as UTF-8"))
}

/// Returns `true` for white space, a byte order mark or a zero-width space.
pub fn is_blank(c: char) -> bool {
    c.is_whitespace() || matches!(c, '\u{feff}' | '\u{200b}')
}

/// Returns the passwords that a file may mean, in the order in which a login tries them.
///
/// The first password is always there: it is the text without surrounding blanks, and may be empty.
/// If they differ, the text without its final line breaks and the first line follow, because a
/// user's actual password may have been set in one of these ways.
///
/// # Errors
/// The file cannot be read, or is not UTF-8.
pub fn read_passwords(path: &str) -> anyhow::Result<Vec<String>> {
    let text = read(path)?;
    let mut passwords = vec![text.trim_matches(is_blank).to_owned()];
    for other in [text.trim_end_matches(['\r', '\n']), text.lines().next().unwrap_or_default()] {
        if !other.is_empty() && !passwords.iter().any(|known| known == other) {
            passwords.push(other.to_owned());
        }
    }
    Ok(passwords)
}
