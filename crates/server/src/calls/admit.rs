//! Admission control for unary calls: runs, delays or refuses a call according to the budgets in
//! the limits file.
//!
//! Admission comes before the call's first step. A call that has waited for a rate limit starts
//! again from the beginning, so that all checks see the current state.

use std::rc::Rc;
use std::time::Instant;

use bytes::Bytes;
use etch_api::{Error, KeyRange, Status};
use etch_raft_node::requests::Step;
use etch_rpc::{Asked, CallInfo};

use super::NetThreadState;
use super::unary::{Call, request_info};
use crate::usage::CallUsage;
use crate::usage::budgets::{self, Admission, Delay};

impl NetThreadState {
    /// Checks a call against the budgets before it starts. If a delay is returned, the caller must
    /// pass the call to [`NetThreadState::delay`].
    #[inline]
    pub fn admit(
        &self,
        call: &Call,
        info: &CallInfo,
        step: &Step,
    ) -> Result<Option<Box<Delay>>, Status> {
        match (&call.usage, call.reply.asked()) {
            (Some(usage), Some(asked)) if self.shared.usage.budgets.are_set() => {
                self.apply_budgets(call, usage, asked, info.deadline(), step)
            }
            _ => Ok(None),
        }
    }

    fn apply_budgets(
        &self,
        call: &Call,
        usage: &CallUsage,
        asked: &Asked,
        deadline: Option<Instant>,
        step: &Step,
    ) -> Result<Option<Box<Delay>>, Status> {
        let member = &self.member;
        let subject = &usage.subject;
        usage.is_permitted.set(self.frontend().is_permitted(
            call.method,
            &call.claim,
            step,
            subject,
        ));
        let request = request_info(call, usage, asked);
        let has_lease = |key: &[u8]| member.store.lease_of(key) != 0;
        let exists = |key: &KeyRange| member.store.usage(key).keys > 0;
        if budgets::is_release(&request, has_lease, exists) {
            return Ok(None);
        }
        let budgets = &self.shared.usage.budgets;
        let cached = &self.budgets;
        let stored = |keys: &KeyRange| member.store.usage(keys);
        let adding = match usage.paid {
            Some(_) => budgets.admit_paid(cached, &request, stored)?,
            None => match budgets.admit(cached, &request, deadline, stored)? {
                Admission::Now(adding) => adding,
                Admission::Later(delay) => return Ok(Some(delay)),
            },
        };
        usage.adding.replace(adding);
        Ok(None)
    }

    /// Delays a call, then restarts it with `begin`: its token, the quota and the leader may have changed meanwhile. A
    /// call that ends while it waits does not start.
    #[inline(never)]
    pub fn delay(
        self: &Rc<Self>,
        mut call: Call,
        info: CallInfo,
        delay: Box<Delay>,
        begin: impl FnOnce(&Rc<NetThreadState>, Call, CallInfo, Bytes) + 'static,
    ) {
        let net = Rc::clone(self);
        tokio::task::spawn_local(async move {
            let since = Instant::now();
            let waited = tokio::select! {
                biased;
                () = call.reply.cancelled() => None,
                waited = delay.wait(&net.shared.usage.budgets) => Some(waited),
            };
            // The wait says nothing about the member's speed: it must not count for timeouts, latency metrics or the
            // warning about slow requests.
            call.began_ms = net.member.clock.now_ms();
            if let Some(usage) = &mut call.usage {
                usage.delayed += since.elapsed();
            }
            // Check the deadline directly, since the connection's timer may not have fired yet.
            let is_late = info.deadline().is_some_and(|deadline| deadline <= Instant::now());
            let has_ended = is_late || call.reply.lost().is_some();
            let paid = match waited.filter(|_| !has_ended) {
                None => return net.abandon(call),
                Some(Err(status)) => return net.end(call, Err(status)),
                Some(Ok(_)) if call.is_hung_up_write() => {
                    return net.end(call, Err(Error::TooManyRequests.into()));
                }
                Some(Ok(paid)) => paid,
            };
            if let Some(usage) = &mut call.usage {
                usage.paid = paid;
            }
            let message = call.reply.asked().map(|asked| asked.message.clone());
            begin(&net, call, info, message.unwrap_or_default());
            net.flush();
        });
    }
}
