//! The streams that receive help texts and error messages.

use std::io::Write;

/// The output streams for help and error messages. Commands write their own output directly to the
/// process's streams.
pub struct Streams<'s> {
    /// Receives requested help, completion candidates and the manual page.
    pub out: &'s mut dyn Write,
    /// Receives error messages, and the usage text that follows them.
    pub err: &'s mut dyn Write,
}

/// Writes and flushes `text`. Write errors are ignored, because they mean that the reader is gone.
pub(crate) fn say(stream: &mut dyn Write, text: &str) {
    let _ = stream.write_all(text.as_bytes());
    let _ = stream.flush();
}
