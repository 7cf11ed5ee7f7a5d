//! The endpoints of a command that has `--cluster`, and the check that they have led to every voter.
//!
//! A client URL proves nothing: a member that has never started has none, and several members can
//! advertise the same URL. Only the member ID in a response shows which member was reached.

use etch_cli::Failure;
use etch_client::HasHeader;
use etch_client::pb::Member;

use crate::connect::Parts;
use crate::exit;
use crate::member::name::label;
use crate::member::status::{ProbeError, with_client_urls};
use crate::wait::Attempt;

/// The endpoints to query, and the members that must answer there.
pub struct Targets {
    /// The endpoints of `--endpoints`, or with `--cluster` the client URLs of all members.
    pub endpoints: Vec<String>,
    /// Empty without `--cluster`.
    members: Vec<Member>,
    /// Whether a missed voter is a failure. Under the name `etcdctl`, it is only a warning.
    is_strict: bool,
}

/// An endpoint, and the member that has answered there.
#[derive(Clone)]
pub struct Reached {
    /// The endpoint.
    pub endpoint: String,
    /// The member ID in the endpoint's response.
    pub member_id: u64,
}

impl Reached {
    /// Takes the member ID from the header of `response`.
    pub fn new(endpoint: &str, response: &impl HasHeader) -> Self {
        let member_id = response.header().map_or(0, |header| header.member_id);
        Self { endpoint: endpoint.to_owned(), member_id }
    }
}

impl Targets {
    /// Reads the flags, and with `--cluster` the member list.
    pub fn find(parts: &Parts) -> Result<Self, Attempt> {
        let is_strict = parts.matches.program.has_own_name();
        if !parts.matches.is_on("cluster") {
            let endpoints = parts.matches.list("endpoints").to_vec();
            return Ok(Self { endpoints, members: Vec::new(), is_strict });
        }
        let ask = async {
            let client = Attempt::login(parts.client()).await?.with_timeout(parts.limit);
            Attempt::call(client.member_list()).await
        };
        let answer = parts.runtime.block_on(ask).map_err(|mut attempt| {
            let Failure { code, text, .. } = &mut attempt.failure;
            *text = format!("failed to fetch endpoints from etcd cluster member list: {text}");
            *code = exit::ERROR;
            attempt
        })?;
        let mut members = with_client_urls(answer)?;
        let urls = members.iter().flat_map(|member| member.client_ur_ls.iter().cloned());
        let mut endpoints: Vec<String> = urls.collect();
        // A gRPC proxy lists itself with the ID 0, in place of the members.
        if members.iter().any(|member| member.id == 0) {
            let failure =
                Failure::new(exit::ERROR, "--cluster cannot reach the voters through a gRPC proxy");
            if is_strict {
                return Err(Attempt::new(
                    failure.because("give the endpoints of the members"),
                    false,
                ));
            }
            eprintln!("Warning: {}", failure.text);
            members.clear();
        }
        if is_strict && endpoints.iter().any(|url| is_shared(&members, url)) {
            // Such members can be reached only through the endpoints that the user has given.
            endpoints.retain(|url| !is_shared(&members, url));
            let given = parts.endpoints().iter().filter(|given| !endpoints.contains(given));
            endpoints = endpoints.iter().chain(given).cloned().collect();
        }
        Ok(Self { endpoints, members, is_strict })
    }

    /// Whether [`Targets::check`] needs to know who has answered.
    pub fn has_members(&self) -> bool {
        !self.members.is_empty()
    }

    /// Fails if a voter is not among `reached`. Warns of a learner that has started and was missed.
    pub fn check(&self, reached: &[Reached]) -> Result<(), Attempt> {
        let (fatal, others): (Vec<_>, Vec<_>) =
            self.missed(reached).partition(|(member, _)| self.is_strict && !member.is_learner);
        for (_, why) in others {
            eprintln!("Warning: {why}");
        }
        if fatal.is_empty() {
            return Ok(());
        }
        // A member may be about to start, but a wrong URL stays wrong.
        let is_temporary = fatal.iter().all(|(member, _)| member.client_ur_ls.is_empty());
        let causes: Vec<String> = fatal.into_iter().map(|(_, why)| why).collect();
        let failure = Failure::new(exit::ERROR, "--cluster has not reached every voter");
        Err(Attempt::new(failure.because(causes.join("; ")), is_temporary))
    }

    /// Returns each member that should be among `reached` but is not, with a message.
    pub fn missed(&self, reached: &[Reached]) -> impl Iterator<Item = (&Member, String)> {
        let expected = self.members.iter().filter(|m| !m.is_learner || !m.client_ur_ls.is_empty());
        expected.filter(move |member| reached.iter().all(|one| one.member_id != member.id)).map(
            move |member| {
                (
                    member,
                    format!("{} was not reached: {}", label(member), self.why(member, reached)),
                )
            },
        )
    }

    fn why(&self, member: &Member, reached: &[Reached]) -> String {
        let urls = &member.client_ur_ls;
        if urls.is_empty() {
            ProbeError::NeverStarted.to_string()
        } else if let Some(url) = urls.iter().find(|url| is_shared(&self.members, url)) {
            format!("several members advertise {url}, so list all members in --endpoints")
        } else if let Some(other) = reached.iter().find(|one| urls.contains(&one.endpoint)) {
            ProbeError::OtherMember { url: other.endpoint.clone(), id: other.member_id }.to_string()
        } else {
            format!("no answer from {}", urls.join(", "))
        }
    }
}

/// Whether more than one member advertises `url`.
fn is_shared(members: &[Member], url: &String) -> bool {
    members.iter().filter(|member| member.client_ur_ls.contains(url)).count() > 1
}
