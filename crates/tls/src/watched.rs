//! A value that is loaded from files and reloaded when they change.
//!
//! The files' metadata is checked at each handshake, so new files are used at once, as in etcd.
//! Rejected: inotify misses renamed directories and network file systems.

use std::sync::{Arc, Mutex, PoisonError};

use crate::files::{self, Named, Stamp};

/// An event for the owner of an acceptor or connector to log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// These files have changed; new connections use their new contents.
    Reloaded(Vec<String>),
    /// A reload failed for this reason; the previous configuration stays in use.
    Kept(String),
    /// The reloaded CA file is in use, but has stopped accepting the port's own certificate.
    LostTrust(String),
    /// A setting that is valid but probably a mistake.
    Warning(String),
}

/// The event callback. It runs on the thread of the connection that triggered the event.
pub(crate) type EventCallback = Box<dyn Fn(Event) + Send + Sync>;

/// The contents of all files, by path.
pub(crate) struct Texts<'t> {
    paths: &'t [String],
    texts: &'t [Vec<u8>],
}

impl Texts<'_> {
    /// The contents of the file at `path`.
    pub(crate) fn of<'p>(&'p self, path: &'p str) -> Named<'p> {
        let text = self.paths.iter().position(|p| p == path).map_or(&[][..], |at| &self.texts[at]);
        Named { name: path, text }
    }
}

/// A value that is reloaded when its files change.
pub(crate) struct Watched<T> {
    paths: Vec<String>,
    state: Mutex<State<T>>,
}

struct State<T> {
    value: Arc<T>,
    stamps: Vec<Option<Stamp>>,
    texts: Vec<Vec<u8>>,
    /// Whether all files were old enough at the last read that another write would change their
    /// timestamps. If not, or if the read failed, the contents are compared on the next
    /// access.
    settled: bool,
    /// Whether the last attempt to read and load the files failed.
    has_failed: bool,
}

impl<T> Watched<T> {
    /// Reads the files and builds the initial value. Empty paths are skipped.
    pub(crate) fn new(
        paths: &[&String],
        load: impl FnOnce(&Texts<'_>) -> anyhow::Result<T>,
    ) -> anyhow::Result<Watched<T>> {
        let given = paths.iter().filter(|path| !path.is_empty());
        let paths: Vec<String> = given.map(|path| (*path).clone()).collect();
        let stamps: Vec<_> = paths.iter().map(|path| Stamp::of(path)).collect();
        let texts = read_all(&paths)?;
        let value = Arc::new(load(&Texts { paths: &paths, texts: &texts })?);
        let state = Mutex::new(State {
            value,
            settled: settled(&stamps),
            stamps,
            texts,
            has_failed: false,
        });
        Ok(Watched { paths, state })
    }

    /// Returns the current value, which `load` rebuilds first if a file has changed, and any event to log about the
    /// reload. Usually this costs only one `stat` per file. `load` also gets the previous value.
    pub(crate) fn current(
        &self,
        load: impl FnOnce(&Texts<'_>, &T) -> anyhow::Result<T>,
    ) -> (Arc<T>, Option<Event>) {
        let stamps: Vec<_> = self.paths.iter().map(|path| Stamp::of(path)).collect();
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let event = if state.stamps == stamps && state.settled {
            None
        } else {
            self.reload(&mut state, stamps, load)
        };
        (Arc::clone(&state.value), event)
    }

    /// Returns whether the last reload failed, so that the previous value is still in use.
    pub(crate) fn has_failed(&self) -> bool {
        self.state.lock().unwrap_or_else(PoisonError::into_inner).has_failed
    }

    fn reload(
        &self,
        state: &mut State<T>,
        stamps: Vec<Option<Stamp>>,
        load: impl FnOnce(&Texts<'_>, &T) -> anyhow::Result<T>,
    ) -> Option<Event> {
        let seen = state.stamps == stamps;
        state.settled = settled(&stamps);
        state.stamps = stamps;
        let read = read_all(&self.paths);
        state.has_failed = read.as_ref().ok() != Some(&state.texts);
        let texts = match read {
            Ok(texts) if texts == state.texts => return None,
            Ok(texts) => texts,
            Err(why) => {
                // The error may pass without any change of the files.
                state.settled = false;
                return (!seen).then_some(Event::Kept(why.to_string()));
            }
        };
        match load(&Texts { paths: &self.paths, texts: &texts }, &state.value) {
            Ok(value) => {
                let changed = self.paths.iter().zip(texts.iter().zip(&state.texts));
                let changed =
                    changed.filter(|(_, (new, old))| new != old).map(|(path, _)| path.clone());
                let event = Event::Reloaded(changed.collect());
                state.value = Arc::new(value);
                state.texts = texts;
                state.has_failed = false;
                Some(event)
            }
            // Report a failed reload once for each change of the files, not for every connection.
            Err(why) => (!seen).then_some(Event::Kept(why.to_string())),
        }
    }
}

fn settled(stamps: &[Option<Stamp>]) -> bool {
    stamps.iter().flatten().all(Stamp::is_settled)
}

fn read_all(paths: &[String]) -> anyhow::Result<Vec<Vec<u8>>> {
    paths.iter().map(|path| files::read(path)).collect()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_file_is_read_again_after_an_error() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        let path = file.path().display().to_string();
        let load = |texts: &Texts<'_>| Ok(texts.of(&path).text.to_vec());
        let watched = Watched::new(&[&path], load).expect("it can be read");
        fs::remove_file(&path).expect("it exists");
        assert!(matches!(watched.current(|texts, _| load(texts)).1, Some(Event::Kept(_))));

        // As if only the read had failed: the stamps are already those of the renewed file.
        fs::write(&path, "renewed").expect("a file");
        watched.state.lock().expect("no panic").stamps = vec![Stamp::of(&path)];
        assert_eq!(*watched.current(|texts, _| load(texts)).0, b"renewed");
        assert!(!watched.has_failed());
    }
}
