//! The last valid configuration, for clients that read their files for each new connection.

use std::fmt::Display;
use std::sync::{Mutex, PoisonError};

/// The last value that was read without an error. A file can be invalid briefly while it is replaced.
#[derive(Debug)]
pub struct LastGood<T>(Mutex<State<T>>);

#[derive(Debug)]
struct State<T> {
    value: Option<T>,
    /// The error message of the last read, or empty if that read succeeded.
    why: String,
}

impl<T> Default for LastGood<T> {
    fn default() -> Self {
        LastGood(Mutex::new(State { value: None, why: String::new() }))
    }
}

impl<T: Clone> LastGood<T> {
    /// Returns the error message of the last read, if an older value is in use.
    pub fn failure(&self) -> Option<String> {
        let state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        (!state.why.is_empty()).then(|| state.why.clone())
    }

    /// Returns the newly read value, or the last valid value if `read` is an error. Returns the error only if there has
    /// never been a valid value. When falling back, calls `tell` with the error message, unless the previous read
    /// failed with the same message.
    pub fn or_last<E: Display>(&self, read: Result<T, E>, tell: impl FnOnce(&str)) -> Result<T, E> {
        let (last, why) = {
            let mut state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            match (read, &state.value) {
                (Ok(value), _) => {
                    *state = State { value: Some(value.clone()), why: String::new() };
                    return Ok(value);
                }
                (Err(error), None) => return Err(error),
                (Err(error), Some(last)) => {
                    let last = last.clone();
                    let why = error.to_string();
                    if state.why == why {
                        return Ok(last);
                    }
                    state.why.clone_from(&why);
                    (last, why)
                }
            }
        };
        tell(&why);
        Ok(last)
    }
}
