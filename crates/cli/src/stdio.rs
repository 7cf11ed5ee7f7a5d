//! The standard streams, for a process that may have inherited them in non-blocking mode.
//!
//! The mode belongs to the pipe or terminal, which other processes share. So it is left alone, and
//! a call that would block waits in `poll`, as in Go.

use std::fmt;
use std::io::{self, BufRead, Read, Stderr, StdinLock, Stdout, Write};
use std::os::fd::AsFd;

use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::retry_on_intr;

/// A stream whose reads and writes wait instead of failing with `WouldBlock`.
pub struct Blocking<T>(T);

/// Returns the locked standard input.
pub fn stdin() -> Blocking<StdinLock<'static>> {
    Blocking(io::stdin().lock())
}

/// Returns the standard output.
pub fn stdout() -> Blocking<Stdout> {
    Blocking(io::stdout())
}

/// Writes all of `bytes` to the standard output, without output of other threads in between.
pub(crate) fn write_out(bytes: &[u8]) -> io::Result<()> {
    let mut out = Blocking(io::stdout().lock());
    out.write_all(bytes).and_then(|()| out.flush())
}

/// Returns the standard error.
pub fn stderr() -> Blocking<Stderr> {
    Blocking(io::stderr())
}

/// The implementation of [`eprint!`](crate::eprint). A failure cannot be reported anywhere.
#[doc(hidden)]
pub fn print_error(text: fmt::Arguments<'_>) {
    let _ = Blocking(io::stderr().lock()).write_fmt(text);
}

/// Like [`std::eprint!`], which panics if a non-blocking pipe is full.
#[macro_export]
macro_rules! eprint {
    ($($text:tt)+) => { $crate::stdio::print_error(format_args!($($text)+)) };
}

/// Like [`std::eprintln!`], which panics if a non-blocking pipe is full.
#[macro_export]
macro_rules! eprintln {
    () => { $crate::stdio::print_error(format_args!("\n")) };
    ($($text:tt)+) => { $crate::stdio::print_error(format_args!("{}\n", format_args!($($text)+))) };
}

impl<T: AsFd> Blocking<T> {
    /// Repeats `call` whenever the stream has become `ready`, until the call does not have to wait.
    fn retry<R>(
        &mut self,
        ready: PollFlags,
        mut call: impl FnMut(&mut T) -> io::Result<R>,
    ) -> io::Result<R> {
        loop {
            match call(&mut self.0) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    retry_on_intr(|| poll(&mut [PollFd::new(&self.0, ready)], None))?;
                }
                result => return result,
            }
        }
    }
}

impl<T: AsFd + Read> Read for Blocking<T> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.retry(PollFlags::IN, |stream| stream.read(buffer))
    }
}

impl<T: AsFd + BufRead> BufRead for Blocking<T> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        // At the end of the input a second call would read again, and a terminal would wait.
        let is_end = self.retry(PollFlags::IN, |stream| Ok(stream.fill_buf()?.is_empty()))?;
        if is_end { Ok(&[]) } else { self.0.fill_buf() }
    }

    fn consume(&mut self, bytes: usize) {
        self.0.consume(bytes);
    }
}

impl<T: AsFd + Write> Write for Blocking<T> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.retry(PollFlags::OUT, |stream| stream.write(bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.retry(PollFlags::OUT, Write::flush)
    }
}
