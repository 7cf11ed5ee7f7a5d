//! `cluster init`: waits until all listed members are empty, and then asks the first member to
//! create the cluster. The safety checks are in `etch_cluster`, and that member repeats them.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use anyhow::anyhow;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use etch_cli::columns::visible;
use etch_cli::progress::Progress;
use etch_cli::{Failure, Matches, print_line};
use etch_cluster::{
    CreateError, Entry, InitQuery, Judgment, PASSWORD_HEADER, ProbeResult, Survey, check_may_create,
};
use etch_gotext as go;
use etch_raft_transport::BoxError;
use http::{Request, StatusCode};
use http_body::{Body, Frame, SizeHint};
use time::UtcDateTime;
use time::format_description::well_known::Rfc3339;

use super::existing::{self, RequestedCluster};
use super::peers::CommandResponse;
use super::peers::Peers;
use super::{auth, copies, status, votes};
use crate::wait::{Attempt, Wait};
use crate::{bad_args, exit};

/// Bytes of the snapshot that are read at a time.
const CHUNK: u64 = 256 << 10;
/// The number of unanswered init requests after which the command gives up. Each request sends the
/// whole snapshot again.
const MAX_UNANSWERED: u32 = 3;
/// How long the members get to apply the last promotion and to make their own checks.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(10);

/// For this time, the command does not print why the members of the new cluster do not vote yet. A
/// normal start passes through several states that look like errors.
const NORMAL_START: Duration = Duration::from_secs(20);

/// The result of the request to create the cluster.
enum Outcome {
    /// The first member has confirmed that it has created the cluster.
    Created {
        /// Whether authentication is on although the operator has not asked for it.
        has_default_auth: bool,
    },
    /// The cluster with this ID existed before the command.
    Existed(u64),
    /// All members were empty, a request got no response, and then the cluster with this ID existed.
    ProbablyCreated(u64),
}

/// Runs the `cluster init` command.
pub fn run(matches: &Matches) -> Result<(), Failure> {
    let mut query = query(matches)?;
    let snapshot = Snapshot::open(matches)?;
    let peers = Peers::new(matches)?;
    // These matches include the environment variables.
    query.enables_auth = peers.parts.matches.is_on("enable-auth");
    let query = &query;
    let source = query.source(snapshot.as_ref().map(|snapshot| snapshot.digest));
    let source = source.as_deref();
    let wait = Wait::always(matches);
    let (survey, outcome) =
        create(&peers, wait, query, snapshot.as_ref(), matches.text("unless-exists"))?;
    // Restart `--wait-timeout`, because a restore from the archive may have used it up.
    let mut wait = if query.moment.is_some() { Wait::always(matches) } else { wait };
    let listed = survey.list.entries();
    let wanted = |existing| RequestedCluster { existing, query, source };
    match outcome {
        Outcome::Existed(cluster) => {
            existing::check(&peers, wait, &wanted(cluster))?;
            let survey = votes::wait_for_existing(&peers, wait, cluster)?;
            return print_existing(&survey, cluster, source);
        }
        Outcome::ProbablyCreated(cluster) => {
            existing::check(&peers, wait, &wanted(cluster))?;
            print_line(&format!("Cluster {cluster:x} exists."))?;
            copies::print_restored(&survey)?;
        }
        Outcome::Created { has_default_auth } => {
            wait = wait.quiet_for(NORMAL_START);
            print_founded(&peers, wait, listed)?;
            if has_default_auth {
                print_line(match listed.first() {
                    Some(founder) if takes_password(&survey, founder) => "Authentication is on.",
                    _ => {
                        "Authentication is on. The password of root is in the members' password file."
                    }
                })?;
            }
        }
    }
    listed.first().map_or(Ok(()), |founder| votes::wait(&peers, wait, &founder.url, listed))?;
    // The cluster was created, so health problems are only warnings.
    if let Ok(report) = status::report_once(&peers, HEALTH_TIMEOUT, Judgment::is_healthy) {
        for fault in report.judgment.faults() {
            eprintln!("Warning: {}", visible(fault.to_string().as_bytes()));
        }
    }
    // After a restore from the archive, the first member's own warning has been printed already.
    if snapshot.is_some()
        && let Some(warning) = peers.survey().ok().and_then(|survey| survey.auth_warning())
    {
        eprintln!("Warning: {warning}\n  {}", warning.advice);
    }
    Ok(())
}

/// Asks the first member to create the cluster, unless a cluster exists. Also returns the last
/// survey. `record` is the file of `--unless-exists`.
fn create(
    peers: &Peers,
    wait: Wait,
    query: &InitQuery,
    snapshot: Option<&Snapshot>,
    record: &str,
) -> Result<(Survey, Outcome), Failure> {
    let is_restored = snapshot.is_some() || query.moment.is_some();
    let may_add_auth = !is_restored && !peers.parts.matches.is_given("enable-auth");
    let mut unanswered = 0;
    let mut password = auth::password_of_file(&peers.parts.matches)?;
    wait.retry(|| {
        let survey = peers.survey()?;
        let founder = match founder(&survey) {
            Ok(founder) => founder,
            Err(CreateError::Exists(cluster)) if unanswered > 0 => {
                return Ok((survey, Outcome::ProbablyCreated(cluster)));
            }
            Err(CreateError::Exists(cluster)) => return Ok((survey, Outcome::Existed(cluster))),
            Err(CreateError::NotYet(why)) => return Err(Attempt::temporary(not_founded(why))),
            Err(CreateError::Refused(why)) => return Err(Attempt::permanent(not_founded(why))),
        };
        check_record(record).map_err(|why| Attempt::permanent(not_founded(why.to_string())))?;
        let has_default_auth = may_add_auth && survey.sign_of_auth().is_some();
        let enables_auth = query.enables_auth || has_default_auth;
        if enables_auth && password.is_none() && takes_password(&survey, founder) {
            password = Some(auth::new_root_password(&peers.parts).map_err(Attempt::permanent)?);
        }
        let path = InitQuery { enables_auth, ..query.clone() }.path();
        let post = |password: Option<&str>| {
            peers.post(&founder.url, request(&path, password), Upload::new(snapshot.cloned()))
        };
        let mut answer = post(password.as_deref());
        // Otherwise root's password is sent only if the member asks for it.
        if password.is_none()
            && answer.as_ref().is_ok_and(|answer| answer.status == StatusCode::UNAUTHORIZED)
        {
            password = auth::root_password(&peers.parts).map_err(Attempt::permanent)?;
            if password.is_some() {
                answer = post(password.as_deref());
            }
        }
        match answer {
            Ok(CommandResponse { status: StatusCode::OK, .. }) => {
                Ok((survey, Outcome::Created { has_default_auth }))
            }
            Ok(CommandResponse { why, is_temporary, .. }) => {
                Err(Attempt::new(not_founded(format!("{}: {why}", founder.name)), is_temporary))
            }
            Err(why) => {
                unanswered += 1;
                let failure = Failure::new(exit::ERROR, format!("{} did not answer", founder.name));
                Err(Attempt::new(failure.because(why.to_string()), unanswered < MAX_UNANSWERED))
            }
        }
    })
}

/// Whether the member that creates the cluster takes root's password from the operator.
fn takes_password(survey: &Survey, founder: &Entry) -> bool {
    let checks = survey.status(&founder.url).map(|status| &status.checks);
    checks.is_some_and(|checks| checks.trusts_member_certificates && !checks.has_password_file)
}

fn request(path: &str, password: Option<&str>) -> http::request::Builder {
    let request = Request::post(path);
    match password {
        Some(password) => request.header(PASSWORD_HEADER, BASE64_STANDARD.encode(password)),
        None => request,
    }
}

fn query(matches: &Matches) -> Result<InitQuery, Failure> {
    let is_restored = matches.is_given("from-archive");
    let is_empty = matches.is_on("empty");
    if u8::from(is_restored) + u8::from(is_empty) + u8::from(matches.is_given("snapshot")) > 1 {
        return Err(bad_args("--snapshot, --from-archive and --empty exclude each other"));
    }
    let moment = matches.text("from-archive");
    if !moment.chars().all(|c| c.is_ascii_alphanumeric() || "-+:.".contains(c)) {
        return Err(bad_args(format!("--from-archive: {moment:?} is not a moment")));
    }
    let timeline = u32::try_from(matches.unsigned("timeline")).ok().filter(|number| *number > 0);
    if timeline.is_some() && !is_restored {
        return Err(bad_args("--timeline needs --from-archive"));
    }
    let is_move = matches.is_on("confirm-move");
    if is_move && !is_restored && !matches.is_given("snapshot") {
        return Err(bad_args("--confirm-move needs --from-archive or --snapshot"));
    }
    let moment = is_restored.then(|| absolute(moment, UtcDateTime::now()));
    Ok(InitQuery { moment, timeline, is_empty, is_move, ..InitQuery::default() })
}

/// Converts a relative time such as `-10m` to an absolute time, so that the restore point does not
/// move while the command waits for the members.
fn absolute(moment: &str, now: UtcDateTime) -> String {
    let ago = go::parse_duration_with_days(moment).ok().filter(|ns| *ns < 0);
    let time = ago.and_then(|ns| now.checked_add(time::Duration::nanoseconds(ns)));
    time.and_then(|time| time.format(&Rfc3339).ok()).unwrap_or_else(|| moment.to_owned())
}

/// Fails unless the file of `--unless-exists` is known to be absent.
fn check_record(path: &str) -> anyhow::Result<()> {
    match Path::new(path).try_exists() {
        Ok(false) => Ok(()),
        Ok(true) => Err(anyhow!(
            "all members are empty, and {path} exists: they may have lost their data. Restore it with `etchctl cluster \
             init --from-archive` or `--snapshot`, or start anew with `etchctl cluster init`"
        )),
        Err(error) => Err(anyhow!(go::io_error("stat", Path::new(path), &error))),
    }
}

fn not_founded(why: String) -> Failure {
    Failure::new(exit::ERROR, "no cluster was created").because(why)
}

/// Returns the member that is to create the cluster, or why no cluster may be created now.
fn founder(survey: &Survey) -> Result<&Entry, CreateError> {
    let Some(first) = survey.list.entries().first() else {
        return Err(match survey.answers.values().find_map(ProbeResult::table) {
            Some((cluster, _)) => CreateError::Exists(cluster),
            None => CreateError::Refused("no member runs with --auto-join".into()),
        });
    };
    let is_etcd =
        |entry: &&Entry| matches!(survey.answers.get(&entry.url), Some(ProbeResult::Etcd(_)));
    match (check_may_create(survey), survey.list.entries().iter().find(is_etcd)) {
        // Only etcd members run in the existing cluster, so it may be an unrelated cluster.
        (Err(CreateError::Exists(cluster)), Some(Entry { name, .. }))
            if survey.running().count() == 0 =>
        {
            Err(CreateError::Refused(format!(
                "{name} runs etcd, in cluster {cluster:x}. Joining that cluster needs no init; for a new one, all \
                 listed members must be empty and run etch with --auto-join"
            )))
        }
        (checked, _) => checked.map(|_| first),
    }
}

/// Prints that the requested cluster already exists, and which earlier restore created it, if any.
fn print_existing(survey: &Survey, cluster: u64, source: Option<&str>) -> Result<(), Failure> {
    print_line(&format!("Cluster {cluster:x} exists already. Nothing was changed."))?;
    let Some(source) = source.filter(|_| existing::restored_from(survey) == source) else {
        return Ok(());
    };
    print_line(&format!("An earlier command restored it from {source}. Later writes are kept."))?;
    copies::print_restored(survey)
}

/// Prints the ID of the new cluster. Waits until the first member is running, because only then
/// does it report the ID.
fn print_founded(peers: &Peers, wait: Wait, listed: &[Entry]) -> Result<(), Failure> {
    let Entry { name, url } = &listed[0];
    let (cluster, survey) = wait.retry(|| {
        let starts = || {
            Failure::new(exit::ERROR, format!("{name} has created the cluster, and is starting"))
        };
        let survey = peers.survey()?;
        let cluster =
            survey.answers.get(url).and_then(ProbeResult::table).map(|(cluster, _)| cluster);
        cluster.map(|cluster| (cluster, survey)).ok_or_else(|| Attempt::temporary(starts()))
    })?;
    super::say(&format!("Founded cluster {cluster:x} on {name}."))?;
    copies::print_restored(&survey)
}

/// The file of `--snapshot`.
#[derive(Clone)]
struct Snapshot {
    file: Arc<File>,
    size: u64,
    /// The last bytes of the file, which are its SHA-256. The founder verifies the file.
    digest: [u8; 32],
}

impl Snapshot {
    /// Opens the `--snapshot` file. Refuses an empty or non-regular file, because an empty request
    /// body would create an empty cluster.
    fn open(matches: &Matches) -> Result<Option<Self>, Failure> {
        let path = match matches.text("snapshot") {
            "" if matches.is_given("snapshot") => {
                return Err(bad_args("empty string is passed to --snapshot option"));
            }
            "" => return Ok(None),
            path => Path::new(path),
        };
        let failed = |error| Failure::new(exit::ERROR, go::io_error("open", path, &error));
        let metadata = path.metadata().map_err(failed)?;
        if !metadata.is_file() || metadata.len() == 0 {
            let why = format!("--snapshot: {} is empty, or not a regular file", path.display());
            return Err(Failure::new(exit::ERROR, why));
        }
        let file = File::open(path).map_err(failed)?;
        let mut digest = [0; 32];
        if let Some(offset) = metadata.len().checked_sub(digest.len() as u64) {
            file.read_exact_at(&mut digest, offset).map_err(failed)?;
        }
        Ok(Some(Self { file: Arc::new(file), size: metadata.len(), digest }))
    }
}

/// The body of the init request, which streams the snapshot file. Blocking reads are fine, because
/// the thread has no other work.
struct Upload {
    snapshot: Option<Snapshot>,
    sent: u64,
    progress: Progress,
}

impl Upload {
    fn new(snapshot: Option<Snapshot>) -> Self {
        let progress = Progress::new("sending", snapshot.as_ref().map(|snapshot| snapshot.size));
        Self { snapshot, sent: 0, progress }
    }

    fn left(&self) -> u64 {
        self.snapshot.as_ref().map_or(0, |snapshot| snapshot.size - self.sent)
    }

    fn next(&mut self) -> io::Result<Option<Bytes>> {
        let length = self.left().min(CHUNK);
        let Some(snapshot) = self.snapshot.as_ref().filter(|_| length > 0) else { return Ok(None) };
        let mut chunk = vec![0; length as usize];
        snapshot.file.read_exact_at(&mut chunk, self.sent)?;
        self.sent += length;
        self.progress.add(length);
        Ok(Some(chunk.into()))
    }
}

impl Body for Upload {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let next = self.get_mut().next().transpose();
        Poll::Ready(next.map(|chunk| chunk.map(Frame::data).map_err(BoxError::from)))
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.left())
    }
}

#[cfg(test)]
mod tests {
    use etch_cluster::Roster;

    use super::super::fixtures::{CLUSTER, empty, etch, rows, silent, survey, voter};
    use super::*;

    #[test]
    fn a_relative_moment_is_sent_as_a_time() {
        let now = UtcDateTime::from_unix_timestamp(1_798_368_660).expect("a time");
        assert_eq!(absolute("-10m", now), "2026-12-27T10:41:00Z");
        assert_eq!(absolute("-1d", now), "2026-12-26T10:51:00Z");
        for other in ["latest", "rev:7", "2026-12-27T10:41:00Z", "10m"] {
            assert_eq!(absolute(other, now), other);
        }
    }

    #[test]
    fn a_listed_etcd_is_an_error_unless_etch_runs_in_its_cluster() {
        let etcd = || ProbeResult::Etcd(Roster { cluster: CLUSTER, members: rows() });
        let beside = |status| founder(&survey([etch(status), etcd(), silent()])).err();
        assert!(
            matches!(beside(empty("a")), Some(CreateError::Refused(why)) if why.starts_with("b runs etcd"))
        );
        assert_eq!(beside(voter("a", 1, 7)), Some(CreateError::Exists(CLUSTER)));
    }
}
