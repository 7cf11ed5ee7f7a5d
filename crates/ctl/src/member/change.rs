//! `member add`, `remove`, `update`, `promote` and `replace`.

use std::io::Write as _;

use etch_cli::{Failure, Matches};
use etch_client::pb::{self, Member, MemberListResponse};
use etch_client::{Client, Error, EtcdError};
use etch_gotext as go;

use super::{name, status, urls};
use crate::connect::Parts;
use crate::display::{Format, print};
use crate::wait::{Attempt, Wait};
use crate::{bad_args, exit};

/// Runs `member add`.
pub fn add(matches: &Matches) -> Result<(), Failure> {
    let [name] = &matches.args[..] else {
        if matches.args.is_empty() {
            return Err(bad_args("member name not provided"));
        }
        let urls = matches.args.iter().filter(|word| word.to_lowercase().starts_with("http"));
        let hints: String = urls.map(|url| format!(", did you mean --peer-urls={url}")).collect();
        return Err(bad_args(format!("too many arguments{hints}")));
    };
    let urls = urls::split(matches.text("peer-urls"))?;
    let cluster = Cluster::connect(matches, Wait::new(matches))?;
    urls::check_new(&urls)?;
    cluster.add(name, &urls, matches.is_on("learner"))
}

/// Runs `member remove`.
pub fn remove(matches: &Matches) -> Result<(), Failure> {
    let word = member_argument(matches)?;
    let cluster = Cluster::connect(matches, Wait::new(matches))?;
    cluster.remove(cluster.id_of(word, false)?)
}

/// Runs `member update`.
pub fn update(matches: &Matches) -> Result<(), Failure> {
    let word = member_argument(matches)?;
    let urls = urls::split(matches.text("peer-urls"))?;
    let cluster = Cluster::connect(matches, Wait::new(matches))?;
    let id = cluster.id_of(word, false)?;
    urls::check_update(&urls)?;
    // An update is idempotent, so a retry need not check whether an earlier attempt was applied.
    let answer =
        cluster.change(async |client| client.member_update(id, &urls).await, |_| None, None)?;
    cluster.report(&answer, answer.header, id, "updated in")
}

/// Runs `member promote`.
pub fn promote(matches: &Matches) -> Result<(), Failure> {
    let word = member_argument(matches)?;
    let cluster = Cluster::connect(matches, Wait::new(matches))?;
    let id = cluster.id_of(word, cluster.wait.is_on())?;
    let outcome = |MemberListResponse { header, members }| {
        let is_voter = members.iter().any(|member| member.id == id && !member.is_learner);
        is_voter.then_some(pb::MemberPromoteResponse { header, members })
    };
    let answer = cluster.change(async |client| client.member_promote(id).await, outcome, None)?;
    cluster.report(&answer, answer.header, id, "promoted in")
}

/// Runs `member replace`.
pub fn replace(matches: &Matches) -> Result<(), Failure> {
    let word = member_argument(matches)?;
    let cluster = Cluster::connect(matches, Wait::always(matches))?;
    let display = cluster.parts.display;
    if !matches!(display.format, Format::Simple | Format::Json) {
        return Err(display.unsupported());
    }
    let old = cluster.lost_member(word)?;
    let urls = match matches.text("peer-urls") {
        "" => old.peer_ur_ls.clone(),
        list => urls::split(list)?,
    };
    urls::check_new(&urls)?;
    cluster.remove(old.id)?;
    cluster.add(&old.name, &urls, true).map_err(|failure| {
        let name = go::shell_word(&old.name);
        let urls = go::shell_word(&urls.join(","));
        let advice = format!(
            "{name} was removed, but not added again: run `etchctl member add {name} --learner --peer-urls={urls}`"
        );
        let cause = if failure.cause.is_empty() { advice } else { format!("{}; {advice}", failure.cause) };
        failure.because(cause)
    })
}

fn member_argument(matches: &Matches) -> Result<&str, Failure> {
    match &matches.args[..] {
        [word] => Ok(word),
        _ => Err(bad_args("member ID is not provided")),
    }
}

/// The cluster whose members are changed.
struct Cluster {
    client: Client,
    parts: Parts,
    wait: Wait,
}

impl Cluster {
    fn connect(matches: &Matches, wait: Wait) -> Result<Self, Failure> {
        let parts = Parts::new(matches)?;
        let client = wait.retry(|| parts.runtime.block_on(Attempt::login(parts.client())))?;
        Ok(Self { client: client.with_timeout(parts.limit), parts, wait })
    }

    fn list(&self) -> Result<MemberListResponse, Attempt> {
        self.parts.runtime.block_on(Attempt::call(self.client.member_list()))
    }

    /// Resolves a member's name or ID to its ID. With `awaits_start`, an unknown name is retried
    /// while some member has not started, and so has no name yet.
    fn id_of(&self, word: &str, awaits_start: bool) -> Result<u64, Failure> {
        if let Some(id) = name::plain_id(word) {
            return Ok(id);
        }
        self.wait.retry(|| {
            let members = self.list()?.members;
            let may_start = awaits_start && members.iter().any(|member| member.name.is_empty());
            if may_start && matches!(name::find(word, &members), Ok(None)) {
                return Err(Attempt::temporary(not_found(word, &members)));
            }
            let text = |why| format!("bad member ID arg ({why}), expecting ID in Hex");
            name::resolve(word, &members, text).map_err(Attempt::permanent)
        })
    }

    /// Looks up the member to replace. Fails if the member still answers, so that a typing error
    /// cannot remove a healthy member.
    fn lost_member(&self, word: &str) -> Result<Member, Failure> {
        let members = self.wait.retry(|| self.list())?.members;
        let old = name::find(word, &members)?.ok_or_else(|| not_found(word, &members))?;
        let refused = |why: &str| Err(Failure::new(exit::ERROR, format!("{word} {why}")));
        if old.name.is_empty() {
            return refused("has never started: start it, or use `member remove`");
        }
        let all =
            self.wait.retry(|| self.parts.runtime.block_on(status::probe_all(&self.parts)))?;
        if all.iter().any(|one| one.member.id == old.id && one.answer.is_ok()) {
            return refused("is running: stop it first, or use `member remove` and `member add`");
        }
        // The leader is running even if it did not answer the probe, because the linearizable
        // member list above needed it.
        if status::leader(&all) == Some(old.id)
            || old.client_ur_ls.iter().any(|url| self.fails_tls(url))
        {
            return refused(
                "seems to be running, but cannot be asked (see `member status`): stop it first, or use `member remove` \
                 and `member add`",
            );
        }
        Ok(old.clone())
    }

    /// Returns `true` if a server listens at `url`, but its TLS settings do not match this
    /// client's.
    fn fails_tls(&self, url: &str) -> bool {
        let answer = self.parts.runtime.block_on(self.client.metrics(url));
        matches!(answer, Err(Error::Unreachable { faults, .. }) if faults.iter().any(|f| f.is_permanent()))
    }

    fn add(&self, name: &str, urls: &[String], is_learner: bool) -> Result<(), Failure> {
        let call = async |client: &Client| match is_learner {
            true => client.member_add_as_learner(urls).await,
            false => client.member_add(urls).await,
        };
        // A member ID is derived from the peer URLs and the current second. If the ID equals that
        // of a removed member, the server refuses it, and a later retry succeeds.
        let reused_id = Some(EtcdError::MemberNotFound);
        let answer = self.change(call, |list| added(list, urls, is_learner), reused_id)?;
        let id = answer.member.as_ref().map_or(0, |member| member.id);
        self.report(
            &answer,
            answer.header,
            id,
            if is_learner { "added as learner to" } else { "added to" },
        )?;
        match self.parts.display.format {
            Format::Simple => print(settings(name, id, &answer, &urls.join(",")).as_bytes()),
            _ => Ok(()),
        }
    }

    fn remove(&self, id: u64) -> Result<(), Failure> {
        let outcome = |MemberListResponse { header, members }| {
            let is_gone = members.iter().all(|member| member.id != id);
            is_gone.then_some(pb::MemberRemoveResponse { header, members })
        };
        let answer = self.change(async |client| client.member_remove(id).await, outcome, None)?;
        self.report(&answer, answer.header, id, "removed from")
    }

    /// Makes a membership change, retrying temporary errors. `temporary` is an additional error to
    /// retry.
    ///
    /// A change that times out may still be applied, and its retry is then refused. For that case,
    /// `outcome` builds the response from the member list, or returns `None` if the list does not
    /// show the change.
    fn change<T>(
        &self,
        call: impl AsyncFn(&Client) -> etch_client::Result<T>,
        outcome: impl Fn(MemberListResponse) -> Option<T>,
        temporary: Option<EtcdError>,
    ) -> Result<T, Failure> {
        let mut may_be_applied = false;
        self.wait.retry(|| {
            let error = match self.parts.runtime.block_on(call(&self.client)) {
                Ok(answer) => return Ok(answer),
                Err(error) => error,
            };
            if may_be_applied && let Some(answer) = outcome(self.list()?) {
                return Ok(answer);
            }
            may_be_applied |= error.may_have_happened();
            let is_temporary = temporary.is_some_and(|temporary| error.is(temporary));
            let mut attempt = self.diagnose(error);
            attempt.is_temporary |= is_temporary;
            Err(attempt)
        })
    }

    /// Adds an explanation, such as which voters are down, if the server refused a change to
    /// protect its quorum.
    fn diagnose(&self, error: Error) -> Attempt {
        let cause = match error.etcd() {
            Some(EtcdError::Unhealthy | EtcdError::MemberNotEnoughStarted) => {
                let all = self.parts.runtime.block_on(status::probe_all(&self.parts));
                let recent =
                    "all voting members answer, but they must have been connected for 5 seconds";
                let recent = error.is(EtcdError::Unhealthy).then(|| recent.to_owned());
                all.ok().and_then(|all| status::voters_down(&all).or(recent))
            }
            Some(EtcdError::LearnerNotReady) => {
                Some("the learner is down or still catching up".to_owned())
            }
            _ => None,
        };
        let mut attempt = Attempt::failed(error);
        if let Some(cause) = cause {
            attempt.failure.cause = cause;
        }
        attempt
    }

    fn report<M: prost::Message + prost::Name>(
        &self,
        answer: &M,
        header: Option<pb::ResponseHeader>,
        id: u64,
        what: &str,
    ) -> Result<(), Failure> {
        let cluster = header.map_or(0, |header| header.cluster_id);
        self.parts.display.members(answer, |out| {
            let _ = writeln!(out, "Member {id:16x} {what} cluster {cluster:16x}");
        })
    }
}

fn not_found(word: &str, members: &[Member]) -> Failure {
    Failure::new(exit::ERROR, EtcdError::MemberNotFound.message())
        .because(name::unknown(word, members))
}

/// Builds a `MemberAdd` response if the list has an unstarted member with these URLs.
fn added(
    list: MemberListResponse,
    urls: &[String],
    is_learner: bool,
) -> Option<pb::MemberAddResponse> {
    let has_urls = |member: &Member| {
        urls.iter().all(|url| member.peer_ur_ls.iter().any(|its| its == url.trim()))
    };
    let is_new = |member: &&Member| {
        member.name.is_empty() && member.is_learner == is_learner && has_urls(member)
    };
    let member = Some(list.members.iter().find(is_new)?.clone());
    Some(pb::MemberAddResponse { header: list.header, member, members: list.members })
}

/// Formats the environment variables with which to start the new member.
fn settings(name: &str, id: u64, answer: &pb::MemberAddResponse, urls: &str) -> String {
    let of = |member: &pb::Member| {
        let name = if member.id == id { name } else { &member.name };
        let named = member.peer_ur_ls.iter().map(|url| format!("{name}={url}"));
        named.collect::<Vec<_>>()
    };
    let cluster = answer.members.iter().flat_map(of).collect::<Vec<_>>().join(",");
    format!(
        "\nETCD_NAME={}\nETCD_INITIAL_CLUSTER={}\nETCD_INITIAL_ADVERTISE_PEER_URLS={}\n\
         ETCD_INITIAL_CLUSTER_STATE=\"existing\"\n",
        shell_value(name),
        shell_value(&cluster),
        shell_value(urls)
    )
}

/// Quotes the value of a variable. It gets etcdctl's double quotes unless a shell would expand or
/// misread something between them.
fn shell_value(text: &str) -> String {
    let is_active = |c| "$`!\\\"".contains(c) || go::is_control(c);
    if text.contains(is_active) { go::shell_word(text) } else { format!("\"{text}\"") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_that_has_started_is_not_taken_for_the_added_one() {
        let urls = vec!["http://a:1".to_owned()];
        let found = |name: &str, is_learner| {
            let member =
                Member { id: 7, name: name.into(), peer_ur_ls: urls.clone(), ..Member::default() };
            let list = MemberListResponse { header: None, members: vec![member] };
            added(list, &urls, is_learner).and_then(|answer| answer.member).map(|member| member.id)
        };
        assert_eq!([found("", false), found("m1", false), found("", true)], [Some(7), None, None]);
    }
}
