//! Something that is made of files, and made anew when they change. Not here: what it is (`acceptor`, `connector`).

use std::sync::{Arc, Mutex, PoisonError};

use crate::files::{self, Named, Stamp};

/// What the owner of an acceptor or connector should hear of.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// These files have changed, and new connections get what is in them now.
    Reloaded(Vec<String>),
    /// Files have changed and are no good; what they were before goes on to count.
    Kept(String),
    /// Something that is allowed and most likely not meant.
    Warning(String),
}

/// Takes events. It is called on the thread of the connection that met them.
pub(crate) type Tell = Box<dyn Fn(Event) + Send + Sync>;

/// The texts of all files, by path.
pub(crate) struct Texts<'t> {
    paths: &'t [String],
    texts: &'t [Vec<u8>],
}

impl Texts<'_> {
    /// One of the files.
    pub(crate) fn of<'p>(&'p self, path: &'p str) -> Named<'p> {
        let text = self.paths.iter().position(|p| p == path).map_or(&[][..], |at| &self.texts[at]);
        Named { name: path, text }
    }
}

/// A value of type `T` that follows its files.
pub(crate) struct Watched<T> {
    paths: Vec<String>,
    state: Mutex<State<T>>,
}

struct State<T> {
    value: Arc<T>,
    stamps: Vec<Option<Stamp>>,
    texts: Vec<Vec<u8>>,
    /// Whether a change of a file would show in its stamp.
    settled: bool,
    /// Whether the files could not be used when they were last read.
    has_failed: bool,
}

impl<T> Watched<T> {
    /// Reads the files at those of the paths that are not empty, and makes the first value.
    pub(crate) fn new(
        paths: &[&String],
        load: impl FnOnce(&Texts<'_>) -> Result<T, String>,
    ) -> Result<Watched<T>, String> {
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

    /// What counts now. Where a file has changed, it is read here; otherwise each costs one look at its metadata.
    pub(crate) fn current(
        &self,
        load: impl FnOnce(&Texts<'_>) -> Result<T, String>,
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

    /// Whether the value is older than the files, because they could not be used when they were last read.
    pub(crate) fn has_failed(&self) -> bool {
        self.state.lock().unwrap_or_else(PoisonError::into_inner).has_failed
    }

    fn reload(
        &self,
        state: &mut State<T>,
        stamps: Vec<Option<Stamp>>,
        load: impl FnOnce(&Texts<'_>) -> Result<T, String>,
    ) -> Option<Event> {
        let seen = state.stamps == stamps;
        state.settled = settled(&stamps);
        state.stamps = stamps;
        let read = read_all(&self.paths);
        state.has_failed = read.as_ref() != Ok(&state.texts);
        let texts = match read {
            Ok(texts) if texts == state.texts => return None,
            Ok(texts) => texts,
            Err(why) => return (!seen).then_some(Event::Kept(why)),
        };
        match load(&Texts { paths: &self.paths, texts: &texts }) {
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
            // Said once for each change, not for each connection.
            Err(why) => (!seen).then_some(Event::Kept(why)),
        }
    }
}

fn settled(stamps: &[Option<Stamp>]) -> bool {
    stamps.iter().flatten().all(Stamp::is_settled)
}

fn read_all(paths: &[String]) -> Result<Vec<Vec<u8>>, String> {
    paths.iter().map(|path| files::read(path)).collect()
}
