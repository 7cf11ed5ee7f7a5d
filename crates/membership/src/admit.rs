//! Before a stored member sends its first raft message, its process asks the others who they are. Not here: the rules
//! (`identity`).

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::task::Poll;

use crate::agent::Agent;
use crate::identity::{Check, Claim, Objection};
use crate::{Answer, Machine, Start, State, Stored, Survey, majority};

impl<M: Machine> Agent<'_, M> {
    /// Returns when the member in the data directory may start. One that cannot be read fails at its start.
    pub async fn admit(&mut self) -> Start {
        let Some(stored) = self.machine.stored().await else { return Start::Stored };
        // Before the survey, so that of two processes that start together at least one sees the other.
        self.stored = Some(stored.member.clone());
        self.report(State::Starting, None, false);
        if !stored.member.is_sole_voter()
            && self.check(&self.survey_majority().await).start(&stored) == Ok(Claim::Own)
        {
            return Start::Stored;
        }
        while let Err(Objection { why, is_final }) = self.check_with_all(&stored).await {
            self.hold(&why).await;
            if is_final {
                self.hold_until_restart(&why).await;
            }
        }
        Start::Stored
    }

    pub fn check<'a>(&'a self, survey: &'a Survey) -> Check<'a> {
        Check { own: self.machine.settings(), instance: self.machine.instance(), survey }
    }

    async fn check_with_all(&self, stored: &Stored) -> Result<Claim, Objection> {
        let urls = stored.member.members.iter().flat_map(|row| row.peer_urls.clone()).collect();
        self.check(&self.survey_with(urls).await).start(stored)
    }

    /// Leaves the data as it is, until the operator has acted.
    pub async fn hold_until_restart(&mut self, why: &str) -> ! {
        loop {
            self.hold(why).await;
        }
    }

    async fn hold(&mut self, why: &str) {
        self.report(State::Held, Some(why.into()), false);
        if self.machine.pause(self.poll_ms).await.is_some() {
            self.machine.answer(Err(why.into()));
        }
    }

    /// The answers of its own URL and of a majority of the list, so that a machine that hangs delays no start.
    async fn survey_majority(&self) -> Survey {
        let (list, own) = (self.machine.list(), &self.machine.settings().url);
        let others = list.entries().iter().map(|entry| &entry.url).filter(|url| *url != own);
        let probe = |url| (url, Box::pin(self.machine.probe(std::slice::from_ref(url))));
        let mut probes: Vec<_> = others.chain([own]).map(probe).collect();
        let mut answers = BTreeMap::new();
        poll_fn(|context| {
            probes.retain_mut(|(url, probe)| {
                let Poll::Ready(mut answer) = probe.as_mut().poll(context) else { return true };
                answers.extend(answer.pop().map(|answer| (url.clone(), answer)));
                false
            });
            let heard = answers.values().filter(|a| !matches!(a, Answer::Silent(_))).count();
            let is_enough = answers.contains_key(own) && heard >= majority(list.entries().len());
            if is_enough || probes.is_empty() { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
        Survey { list: list.clone(), answers }
    }
}
