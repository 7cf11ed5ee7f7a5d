//! Waits for the key press that quits `top` in a terminal.

use std::future::pending;
use std::io::{Read as _, stdin};

use etch_cli::Failure;
use rustix::process::getpgrp;
use rustix::termios::tcgetpgrp;
use tokio::sync::oneshot;

use crate::terminal::{Input, Silence};

/// The status that a shell reports after Ctrl-C.
const INTERRUPTED: u8 = 130;

/// Waits for `q` or an interrupt key. The terminal is restored when the future is dropped.
pub async fn quit() -> Result<(), Failure> {
    // A background job would be stopped for using the terminal.
    let is_foreground = tcgetpgrp(stdin()).is_ok_and(|group| group == getpgrp());
    let Some(silence) = is_foreground.then(|| Silence::begin(Input::Keys)).flatten() else {
        return pending().await;
    };
    let interrupts = silence.interrupts().to_vec();
    let (sender, key) = oneshot::channel();
    let read = move || {
        let mut keys = etch_cli::stdio::stdin().bytes().map_while(Result::ok);
        let _ = sender.send(keys.find(|key| *key == b'q' || interrupts.contains(key)));
    };
    // If the thread cannot be started, the sender is dropped and `top` runs without reading keys.
    let _ = std::thread::Builder::new().name("keys".into()).spawn(read);
    match key.await {
        Ok(Some(b'q')) => Ok(()),
        Ok(Some(_)) => Err(Failure::silent(INTERRUPTED)),
        Ok(None) | Err(_) => {
            drop(silence);
            pending().await
        }
    }
}
