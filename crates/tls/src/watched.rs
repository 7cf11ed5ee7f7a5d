//! A value that is loaded from files and reloaded when they change.
//!
//! A background thread checks the files' metadata for each handshake, so new files are used at once,
//! as in etcd. It also checks them every second, for the open connections and the metrics.
//! Rejected: inotify misses renamed directories and network file systems.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::files::{self, Named, Stamp};
use crate::reloader::Reloader;

/// How often the files are checked while there is no handshake. Unit tests change several files in
/// turn, and must not see the states in between.
const POLL_INTERVAL: Option<Duration> =
    if cfg!(test) { None } else { Some(Duration::from_secs(1)) };

/// An event for the owner of an acceptor or connector to log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// These files have changed; new connections use their new contents.
    Reloaded(Vec<String>),
    /// A reload failed for this reason; the previous configuration stays in use.
    Kept(String),
    /// The reloaded CA file is in use, but has stopped accepting the port's own certificate.
    LostTrust(String),
    /// A setting that is valid but probably a mistake, or an effect of a reload on open connections.
    Warning(String),
}

/// The event callback. It can run on any thread.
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
    /// The last valid value, and whether a later reload has failed.
    reloader: Reloader<(Arc<T>, bool)>,
    tell: Arc<EventCallback>,
    /// Whether the present hang of the files has been reported.
    has_told_of_hang: AtomicBool,
}

/// What the background thread knows of the files.
struct State<T> {
    paths: Vec<String>,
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

impl<T: Send + Sync + 'static> Watched<T> {
    /// Reads the files and builds the initial value. Empty paths are skipped. At a reload, `load` also
    /// gets the previous value, and `on_reload` gets the new value before any handshake does.
    pub(crate) fn new(
        paths: &[&String],
        tell: EventCallback,
        load: impl Fn(&Texts<'_>, Option<&T>, &EventCallback) -> anyhow::Result<T> + Send + 'static,
        on_reload: impl Fn(&T, &EventCallback) + Send + 'static,
    ) -> anyhow::Result<Watched<T>> {
        let tell = Arc::new(tell);
        let mut state = State::new(paths, |texts| load(texts, None, &tell))?;
        let first = (Arc::clone(&state.value), false);
        let reloader = if state.paths.is_empty() {
            Reloader::constant(first)
        } else {
            let tell = Arc::clone(&tell);
            Reloader::start(first, POLL_INTERVAL, move || {
                if let Some(event) = state.reload(|texts, old| load(texts, Some(old), &tell)) {
                    let is_reloaded = matches!(event, Event::Reloaded(_));
                    tell(event);
                    if is_reloaded {
                        on_reload(&state.value, &tell);
                    }
                }
                (Arc::clone(&state.value), state.has_failed)
            })?
        };
        Ok(Watched { reloader, tell, has_told_of_hang: AtomicBool::new(false) })
    }

    /// Returns the value as of the last check of the files.
    pub(crate) fn latest(&self) -> Arc<T> {
        self.reloader.latest().0
    }

    /// Returns the value after a new check of the files, which usually costs one `stat` per file.
    pub(crate) async fn fresh(&self) -> Arc<T> {
        let (value, _) = self.reloader.fresh().await;
        self.report_hang();
        value
    }

    /// Returns whether the last reload has failed or hangs, so that the previous value is still in use.
    pub(crate) fn has_failed(&self) -> bool {
        self.report_hang() || self.reloader.latest().1
    }

    /// Returns whether the files hang, and reports each hang once.
    fn report_hang(&self) -> bool {
        let hangs = self.reloader.hangs();
        if !self.has_told_of_hang.swap(hangs, Ordering::Relaxed) && hangs {
            (self.tell)(Event::Kept("the file system does not respond".to_owned()));
        }
        hangs
    }
}

impl<T> State<T> {
    fn new(
        paths: &[&String],
        load: impl FnOnce(&Texts<'_>) -> anyhow::Result<T>,
    ) -> anyhow::Result<State<T>> {
        let given = paths.iter().filter(|path| !path.is_empty());
        let paths: Vec<String> = given.map(|path| (*path).clone()).collect();
        let stamps: Vec<_> = paths.iter().map(|path| Stamp::of(path)).collect();
        let texts = read_all(&paths)?;
        let value = Arc::new(load(&Texts { paths: &paths, texts: &texts })?);
        Ok(State { paths, value, settled: settled(&stamps), stamps, texts, has_failed: false })
    }

    /// Rebuilds the value if a file has changed, and returns any event to log. `load` also gets the
    /// previous value.
    fn reload(&mut self, load: impl FnOnce(&Texts<'_>, &T) -> anyhow::Result<T>) -> Option<Event> {
        let stamps: Vec<_> = self.paths.iter().map(|path| Stamp::of(path)).collect();
        let seen = self.stamps == stamps;
        if seen && self.settled {
            return None;
        }
        self.settled = settled(&stamps);
        self.stamps = stamps;
        let read = read_all(&self.paths);
        self.has_failed = read.as_ref().ok() != Some(&self.texts);
        let texts = match read {
            Ok(texts) if texts == self.texts => return None,
            Ok(texts) => texts,
            Err(why) => {
                // The error may pass without any change of the files.
                self.settled = false;
                return (!seen).then_some(Event::Kept(why.to_string()));
            }
        };
        match load(&Texts { paths: &self.paths, texts: &texts }, &self.value) {
            Ok(value) => {
                let changed = self.paths.iter().zip(texts.iter().zip(&self.texts));
                let changed =
                    changed.filter(|(_, (new, old))| new != old).map(|(path, _)| path.clone());
                let event = Event::Reloaded(changed.collect());
                self.value = Arc::new(value);
                self.texts = texts;
                self.has_failed = false;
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
        let mut state = State::new(&[&path], load).expect("it can be read");
        fs::remove_file(&path).expect("it exists");
        assert!(matches!(state.reload(|texts, _| load(texts)), Some(Event::Kept(_))));

        // As if only the read had failed: the stamps are already those of the renewed file.
        fs::write(&path, "renewed").expect("a file");
        state.stamps = vec![Stamp::of(&path)];
        state.reload(|texts, _| load(texts));
        assert_eq!(*state.value, b"renewed");
        assert!(!state.has_failed);
    }
}
