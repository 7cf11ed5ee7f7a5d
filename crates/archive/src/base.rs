//! Uploads a member's database as a base snapshot, and downloads it again.

use std::cell::RefCell;
use std::io::{self, Read, Write as _};

use etch_state::offline;

use crate::ages::Ages;
use crate::codec::Compressor;
use crate::digest::state_digest;
use crate::file_store::FileCursor;
use crate::format::Manifest;
use crate::replay::TempFile;
use crate::sha256::Sha256;
use crate::{Archive, Base, End, Error, Member, Settings, Step, Timeline, Watcher, Workspace};

/// Bytes that are copied at a time.
const PIECE: usize = 1 << 20;

impl Archive {
    /// Uploads the member's database, which includes at least the entries up to `end`. Returns the
    /// manifest, which the caller still has to write, and the size of the uploaded object.
    pub(crate) fn upload_base(
        &self,
        member: &dyn Member,
        settings: &Settings,
        (timeline, end): &(Timeline, End),
        ages: &mut Ages,
    ) -> Result<(Manifest, u64), Error> {
        // Copy the database to a temporary file first. Uploading directly to a slow store would
        // keep the read snapshot open, and the database file grows for as long as it is open.
        let path = settings.work_dir.join("tmp.archive-base");
        let local = |error| {
            if member.is_stopping() { Error::Interrupted } else { Error::local(&path)(error) }
        };
        let (_temporary, file) =
            TempFile::create(&Workspace { disk: settings.disk.clone(), path: path.clone() })?;
        let previous = ages.newest(member.now_ms());
        let database = member.database().ok_or(Error::Interrupted)?;
        let base = Base {
            index: offline::consistent_index(&database).map_err(local)?,
            time_ms: member.unix_ms(),
            revision: offline::revision(&database).map_err(local)?,
            member: settings.identity.member,
        };
        ages.take(base, member.now_ms());
        let mut go_on =
            |_| if member.is_stopping() { Err(io::Error::other("stopped")) } else { Ok(()) };
        let mut sum = Sha256::new();
        let mut out = io::BufWriter::with_capacity(PIECE, FileCursor::new(file.clone()));
        let written = self.codec.encrypt(&mut out, &mut |out| {
            let mut piece = vec![0; PIECE];
            let mut compressor = Compressor::default();
            let mut frame = Vec::new();
            let mut write_frame = |content: &[u8]| {
                frame.clear();
                compressor.append_frame(content, &mut frame);
                out.write_all(&frame)
            };
            let mut offset = 0;
            while let read @ 1.. = database.read_at(offset, &mut piece)? {
                go_on(0)?;
                member.check_room(None).map_err(io::Error::other)?;
                sum.update(&piece[..read]);
                write_frame(&piece[..read])?;
                offset += read as u64;
            }
            write_frame(&sum.bytes())
        });
        written.and_then(|()| out.flush()).map_err(local)?;
        let manifest = Manifest {
            timeline: timeline.id,
            base,
            size: database.size(),
            sha256: sum.hex(),
            digest: state_digest(&database, &mut go_on).map_err(local)?,
            segment: end.segment,
            log_bytes: end.log_bytes,
            min_lease_ttl: settings.state.leases.min_ttl,
            persist_checkpoints: settings.state.persist_checkpoints,
            max_learners: settings.state.max_learners,
            is_member_compared: member.is_compared(),
            count: Some(end.count),
            previous,
            retention_ms: settings.is_retention_given.then_some(settings.retention_ms),
            description: Some(timeline.clone()),
        };
        drop(database);
        let size = file.len().map_err(local)?;
        let uploaded =
            self.store.upload(&timeline.database(&base), &mut FileCursor::new(file), size);
        uploaded.map(|()| (manifest, size)).map_err(Error::store)
    }

    /// Downloads the database of a base snapshot into the file that `to` names. The file is deleted
    /// when the returned value is dropped.
    pub(crate) fn download_base(
        &self,
        timeline: &Timeline,
        manifest: &Manifest,
        to: &Workspace,
        watcher: &mut dyn Watcher,
    ) -> Result<TempFile, Error> {
        let (temporary, file) = TempFile::create(to)?;
        let mut write = |piece: &[u8], at| file.write_at(piece, at).map_err(Error::local(&to.path));
        self.read_base(timeline, manifest, &mut write, watcher).map(|()| temporary)
    }

    /// Downloads the database of a base, and calls `write` with each chunk and its offset. Fails if
    /// the size or SHA-256 differs from the manifest.
    pub(crate) fn read_base(
        &self,
        timeline: &Timeline,
        manifest: &Manifest,
        write: &mut impl FnMut(&[u8], u64) -> Result<(), Error>,
        watcher: &mut dyn Watcher,
    ) -> Result<(), Error> {
        let name = timeline.database(&manifest.base);
        let object = self
            .store
            .download(&name)
            .map_err(Error::store)?
            .ok_or_else(|| Error::missing(&name))?;
        // The decoders report a failed download like corrupt data. Record the store's error
        // separately, so that it is not mistaken for a damaged object.
        let failure = RefCell::new(None);
        let blame = |error: Error| failure.take().unwrap_or(error);
        let mut content = self
            .codec
            .decode(&name, Box::new(ErrorSavingReader { object, failure: &failure }))
            .map_err(blame)?;
        let damaged = |why| blame(Error::damaged(&name, why));
        let mut sum = Sha256::new();
        let mut piece = vec![0; PIECE];
        let mut done = 0;
        while done < manifest.size {
            let piece = &mut piece[..(manifest.size - done).min(PIECE as u64) as usize];
            content.read_exact(piece).map_err(damaged)?;
            sum.update(&*piece);
            write(piece, done)?;
            done += piece.len() as u64;
            watcher.step(Step::Downloaded { done, total: manifest.size })?;
        }
        let mut rest = Vec::new();
        content.take(64).read_to_end(&mut rest).map_err(damaged)?;
        if rest != sum.bytes() || sum.hex() != manifest.sha256 {
            return Err(Error::damaged(&name, "its SHA-256 is wrong"));
        }
        Ok(())
    }
}

/// A reader that saves a read error of the wrapped object in `failure`.
struct ErrorSavingReader<'a> {
    object: Box<dyn Read + 'a>,
    failure: &'a RefCell<Option<Error>>,
}

impl Read for ErrorSavingReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.object.read(buffer);
        read.inspect_err(|error| drop(self.failure.replace(Some(Error::of_store(error)))))
    }
}
