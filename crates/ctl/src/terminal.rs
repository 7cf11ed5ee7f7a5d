//! Reads from a terminal without echo, and restores it however the process ends. Not here: what is read.

use std::io::{self, IsTerminal as _, stdin};

use etch_cli::signals::{END_THE_PROCESS, answered, unanswered};
use rustix::termios::{
    LocalModes, OptionalActions, SpecialCodeIndex, Termios, tcgetattr, tcsetattr,
};
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::flag::register_conditional_default;
use signal_hook::iterator::{Handle, Signals};

/// When typed text can be read.
#[derive(PartialEq, Eq)]
pub enum Input {
    /// At the end of each line.
    Lines,
    /// After each key.
    Keys,
}

/// A terminal that does not show what is typed; dropped, it does again.
///
/// The keys that interrupt would end the process before that. So here they end the line instead, as bytes in it. For
/// signals from elsewhere there is a watch.
pub struct Silence {
    before: Termios,
    interrupts: Vec<u8>,
    watch: Option<Handle>,
}

/// The keys that interrupt, and the further ends of a line that take their place.
const KEYS: [(SpecialCodeIndex, SpecialCodeIndex); 2] = [
    (SpecialCodeIndex::VINTR, SpecialCodeIndex::VEOL),
    (SpecialCodeIndex::VQUIT, SpecialCodeIndex::VEOL2),
];
/// What stands for a key that there is not.
const NO_KEY: u8 = 0;

impl Silence {
    /// The bytes that the keys for an interrupt produce.
    pub fn interrupts(&self) -> &[u8] {
        &self.interrupts
    }

    /// None if standard input is not a terminal.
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
        // The terminal may be gone.
        let _ = tcsetattr(stdin(), OptionalActions::Flush, &self.before);
        if let Some(watch) = &self.watch {
            unanswered();
            watch.close();
        }
    }
}

/// Until the watch is closed, signals that end the process restore the terminal first.
fn watch(before: Termios) -> io::Result<Handle> {
    let ends = [SIGINT, SIGTERM];
    for signal in ends {
        // A signal that was watched once no longer ends the process by itself.
        register_conditional_default(signal, &END_THE_PROCESS)?;
    }
    let mut signals = Signals::new(ends)?;
    let watch = signals.handle();
    std::thread::Builder::new().name("signals".into()).spawn(move || {
        if signals.forever().next().is_some() {
            let _ = tcsetattr(stdin(), OptionalActions::Flush, &before);
            std::process::exit(u8::MAX.into());
        }
    })?;
    answered();
    Ok(watch)
}
