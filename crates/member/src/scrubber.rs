//! The thread that scrubs the database, gives checksums to pages that have none, and shrinks the
//! file.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use etch_disk::backend::{Backend as _, Scrub};
use etch_os::{log_info, log_warn};

use crate::Member;
use crate::clock::unix_ms;
use crate::lifecycle::{Finished, Progress};
use crate::shrinker::{Shrinker, is_space_short};

/// The size of one step of scrubbing or of adding checksums. With `STEP_PAUSE`, this limits reads
/// and writes to 8 MiB/s each.
const STEP_BYTES: usize = 1 << 20;
const STEP_PAUSE: Duration = Duration::from_millis(125);
/// The pause while there is nothing to do. A snapshot from an etcd can bring pages without checksums at any time.
const IDLE_PAUSE: Duration = Duration::from_secs(1);
const ERROR_PAUSE: Duration = Duration::from_secs(60);

/// One step of the scrubber. Returns whether there was work to do.
type Step = fn(&mut Scrubber) -> io::Result<bool>;

struct Scrubber {
    member: Arc<Member>,
    interval: Duration,
    position: Scrub,
    /// When the last scrub of the whole database began.
    began: Option<Instant>,
    is_scrubbing: bool,
    shrinker: Shrinker,
}

/// Starts the thread. The first pass begins at once, since the start may have read the file from the page cache.
pub fn spawn(member: &Arc<Member>, interval: Duration) -> anyhow::Result<Finished> {
    let position = Scrub::new(unix_ms() ^ member.identity.member);
    let scrubber = Scrubber {
        member: Arc::clone(member),
        interval,
        position,
        began: None,
        is_scrubbing: false,
        shrinker: Shrinker::new(Instant::now(), member.backend.size()),
    };
    scrubber.publish_progress();
    member.lifecycle.spawn("scrubber", move || scrubber.run())
}

impl Scrubber {
    fn run(mut self) {
        let member = Arc::clone(&self.member);
        let mut kinds: Vec<(&str, Step)> = vec![("shrink", Self::shrink)];
        if member.integrity().is_on {
            kinds.push(("scrub", Self::scrub));
            kinds.push(("add checksums", Self::backfill));
        }
        let mut due = vec![Instant::now(); kinds.len()];
        let mut pause = STEP_PAUSE;
        while !member.lifecycle.wait(pause, Progress::is_ending).is_ending() {
            pause = IDLE_PAUSE;
            for ((what, step), due) in kinds.iter().zip(&mut due) {
                match (*due <= Instant::now()).then(|| step(&mut self)) {
                    None | Some(Ok(false)) => {}
                    Some(Ok(true)) => pause = STEP_PAUSE,
                    Some(Err(error)) => {
                        log_warn!(
                            member.log,
                            "a step of the scrubber has failed",
                            "step" => *what,
                            "error" => error.to_string(),
                        );
                        *due = Instant::now() + ERROR_PAUSE;
                    }
                }
            }
            self.publish_progress();
        }
    }

    fn shrink(&mut self) -> io::Result<bool> {
        let Member { backend, lifecycle, quota, snap_dir, .. } = &*self.member;
        let is_short = |file| is_space_short(file, quota.limit(), snap_dir);
        let pause =
            |time: Duration| !lifecycle.wait(time.max(STEP_PAUSE), Progress::is_ending).is_ending();
        self.shrinker.poll(backend, Instant::now, is_short, pause)
    }

    fn scrub(&mut self) -> io::Result<bool> {
        if !self.is_scrubbing {
            if self.interval.is_zero()
                || self.began.is_some_and(|began| began.elapsed() < self.interval)
            {
                return Ok(false);
            }
            (self.began, self.is_scrubbing) = (Some(Instant::now()), true);
        }
        let Member { backend, log, .. } = &*self.member;
        if backend.scrub(&mut self.position, STEP_BYTES)? {
            self.is_scrubbing = false;
            self.member.integrity().scrubbed_at = Some(unix_ms() / 1000);
            let (with, all) = backend.checksum_progress();
            log_info!(
                log,
                "scrubbed the database",
                "damaged" => backend.damage().len(),
                "nodes" => all,
                "nodes-without-checksums" => all - with,
                "took" => self.began.map(|began| began.elapsed()).unwrap_or_default(),
            );
        }
        Ok(true)
    }

    fn backfill(&mut self) -> io::Result<bool> {
        let Member { backend, quota, log, .. } = &*self.member;
        // Checksum trailers take space, which must not cause NOSPACE.
        let has_room = quota.limit() == 0 || backend.size_in_use() < quota.limit() / 10 * 9;
        if backend.is_sealed() || !has_room || !self.is_trusted() {
            return Ok(false);
        }
        backend.add_checksums(STEP_BYTES / 4096)?;
        if backend.is_sealed() {
            log_info!(log, "all pages of the database have checksums");
        }
        Ok(true)
    }

    /// Whether checksums may be added. A checksum vouches for the bytes as they are now, so another
    /// voter must have confirmed them, if there is one.
    fn is_trusted(&self) -> bool {
        let member = &self.member;
        let is_sole_voter = member.members().voters_and_learners().0 == [member.identity.member];
        let integrity = member.integrity();
        let is_confirmed = integrity.compared_at.is_some() && integrity.has_majority;
        (is_sole_voter || is_confirmed) && !member.backend.is_damaged()
    }

    fn publish_progress(&self) {
        let (with, all) = self.member.backend.checksum_progress();
        self.member.integrity().checksummed_percent = (with * 100 / all.max(1)) as u8;
    }
}
