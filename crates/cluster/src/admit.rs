//! Probes the peers before a member starts from its data directory, and delays the start until the
//! checks in `identity` pass.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::task::Poll;

use crate::agent::Agent;
use crate::identity::{Claim, IdentityCheck, Objection};
use crate::{Machine, ProbeResult, Start, State, Stored, Survey, majority};

impl<M: Machine> Agent<'_, M> {
    /// Waits until the member in the data directory may start. Returns at once if the directory
    /// cannot be read, because starting the member then reports the error.
    pub async fn admit(&mut self) -> Start {
        if let Some(stored) = self.machine.stored().await {
            self.wait_for_identity(&stored).await;
        }
        self.allow_start();
        Start::Stored
    }

    /// Waits until the identity checks of the `stored` member pass.
    async fn wait_for_identity(&mut self, stored: &Stored) {
        // Publish the stored member before probing the peers, so that if two processes start at the
        // same time, at least one sees the other.
        self.stored = Some(stored.member.clone());
        self.report(State::Starting, None, false);
        if !stored.member.is_sole_voter()
            && self.check(&self.survey_majority().await).start(stored) == Ok(Claim::Own)
        {
            return;
        }
        while let Err(Objection { why, is_final }) = self.check_with_all(stored).await {
            self.hold(&why).await;
            if is_final {
                self.hold_until_restart(&why).await;
            }
        }
    }

    pub fn check<'a>(&'a self, survey: &'a Survey) -> IdentityCheck<'a> {
        IdentityCheck { own: self.machine.settings(), instance: self.machine.instance(), survey }
    }

    async fn check_with_all(&self, stored: &Stored) -> Result<Claim, Objection> {
        let urls = stored.member.members.iter().flat_map(|row| row.peer_urls.clone()).collect();
        self.check(&self.survey_with(urls).await).start(stored)
    }

    /// Stays in [`State::Held`], without touching the data, until the operator restarts the
    /// process.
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

    /// Probes the listed members, and returns as soon as this process's own URL and a majority of
    /// the list have answered. A hanging machine therefore does not delay the start.
    async fn survey_majority(&self) -> Survey {
        let list = self.machine.list();
        let own = &self.machine.settings().url;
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
            let heard = answers.values().filter(|a| !matches!(a, ProbeResult::Silent(_))).count();
            let is_enough = answers.contains_key(own) && heard >= majority(list.entries().len());
            if is_enough || probes.is_empty() { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
        Survey { list: list.clone(), answers }
    }
}
