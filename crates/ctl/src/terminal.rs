//! Turns off a terminal's echo, and restores the terminal even if a signal ends the process.

use std::io::{self, IsTerminal as _, stdin};

use etch_cli::signals::unanswered;
use rustix::termios::{
    LocalModes, OptionalActions, SpecialCodeIndex, Termios, tcgetattr, tcsetattr,
};
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::iterator::Handle;

use crate::signals::on_signal;

/// When the terminal delivers typed input to the program.
#[derive(PartialEq, Eq)]
pub enum Input {
    /// At the end of each line.
    Lines,
    /// After each key.
    Keys,
}

/// A guard that turns off the terminal's echo until it is dropped.
///
/// Interrupt keys such as Ctrl-C would end the process before the guard is dropped. They are
/// therefore remapped to end the line, and arrive as input bytes. A separate thread handles signals
/// from other processes.
pub struct Silence {
    before: Termios,
    interrupts: Vec<u8>,
    watch: Option<Handle>,
}

/// Pairs each interrupt key with the additional end-of-line setting to which it is remapped.
const KEYS: [(SpecialCodeIndex, SpecialCodeIndex); 2] = [
    (SpecialCodeIndex::VINTR, SpecialCodeIndex::VEOL),
    (SpecialCodeIndex::VQUIT, SpecialCodeIndex::VEOL2),
];
/// The termios value that disables a special key.
const NO_KEY: u8 = 0;

impl Silence {
    /// Returns the input bytes that interrupt keys such as Ctrl-C produce.
    pub fn interrupts(&self) -> &[u8] {
        &self.interrupts
    }

    /// Turns off the echo. Returns `None` if standard input is not a terminal.
    pub fn begin(input: Input) -> Option<Self> {
        if !stdin().is_terminal() {
            return None;
        }
        let before = tcgetattr(stdin()).ok()?;
        let mut silent = before.clone();
        silent.local_modes.remove(LocalModes::ECHO);
        if input == Input::Keys {
            silent.local_modes.remove(LocalModes::ICANON);
            silent.special_codes[SpecialCodeIndex::VMIN] = 1;
            silent.special_codes[SpecialCodeIndex::VTIME] = 0;
        }
        let mut interrupts = Vec::new();
        for (key, end) in KEYS {
            let code = std::mem::replace(&mut silent.special_codes[key], NO_KEY);
            silent.special_codes[end] = code;
            interrupts.extend((code != NO_KEY).then_some(code));
        }
        let watch = watch(before.clone()).ok();
        let silence = Self { before, interrupts, watch };
        tcsetattr(stdin(), OptionalActions::Flush, &silent).ok()?;
        Some(silence)
    }
}

impl Drop for Silence {
    fn drop(&mut self) {
        // Ignore a failure to restore the terminal's settings, because the terminal may be gone.
        let _ = tcsetattr(stdin(), OptionalActions::Flush, &self.before);
        if let Some(watch) = &self.watch {
            unanswered();
            watch.close();
        }
    }
}

/// Starts a thread that restores the terminal and exits on SIGINT or SIGTERM. Closing the returned
/// handle stops the thread.
fn watch(before: Termios) -> io::Result<Handle> {
    on_signal(&[SIGINT, SIGTERM], move |_| {
        let _ = tcsetattr(stdin(), OptionalActions::Flush, &before);
        std::process::exit(u8::MAX.into());
    })
}
