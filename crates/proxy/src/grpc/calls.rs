//! Counts client calls as Go's gRPC does in etcd's proxy (`grpc_server_…`), for the methods that have been
//! called. Not here: the metrics page (`metrics`).

use etch_api::{Code, Method};
use etch_host::metrics::Family;
use etch_rpc::Counter;

/// What these families are called, and how Go's library explains them.
const STARTED: (&str, &str) = ("started", "Total number of RPCs started on the server.");
const HANDLED: (&str, &str) =
    ("handled", "Total number of RPCs completed on the server, regardless of success or failure.");
const RECEIVED: (&str, &str) =
    ("msg_received", "Total number of RPC stream messages received on the server.");
const SENT: (&str, &str) = ("msg_sent", "Total number of gRPC stream messages sent by the server.");

/// One method's counters.
#[derive(Default)]
pub(super) struct Counts {
    started: Counter,
    received: Counter,
    sent: Counter,
    handled: [Counter; Code::ALL.len()],
}

impl Counts {
    /// A call has begun.
    pub(super) fn started(&self) {
        self.started.add(1);
    }

    /// A message of the client's has come.
    pub(super) fn received(&self) {
        self.received.add(1);
    }

    /// Counts messages to the client.
    pub(super) fn sent(&self, messages: usize) {
        self.sent.add(messages as u64);
    }

    /// A call has ended.
    pub(super) fn handled(&self, code: Code) {
        self.handled[code as usize].add(1);
    }
}

/// One thread's counters of all methods, by their numbers.
pub(super) struct Calls(Vec<Counts>);

impl Default for Calls {
    fn default() -> Self {
        Self(Method::ALL.iter().map(|_| Counts::default()).collect())
    }
}

impl Calls {
    /// Those of one method.
    pub(super) fn of(&self, method: Method) -> &Counts {
        &self.0[method as usize]
    }

    /// Adds the counts of another thread.
    pub(super) fn add(&self, other: &Self) {
        fn all(counts: &Counts) -> impl Iterator<Item = &Counter> {
            [&counts.started, &counts.received, &counts.sent].into_iter().chain(&counts.handled)
        }
        let pairs = self.0.iter().flat_map(all).zip(other.0.iter().flat_map(all));
        pairs.for_each(|(sum, count)| sum.add(count.get()));
    }

    /// The families as text.
    pub(super) fn write(&self, out: &mut String) {
        self.family(out, HANDLED, |counts, line| {
            for (code, count) in Code::ALL.iter().zip(&counts.handled) {
                line(&format!("grpc_code=\"{}\",", code.name()), count.get());
            }
        });
        self.family(out, RECEIVED, |counts, line| line("", counts.received.get()));
        self.family(out, SENT, |counts, line| line("", counts.sent.get()));
        self.family(out, STARTED, |counts, line| line("", counts.started.get()));
    }

    fn family(
        &self,
        out: &mut String,
        (name, help): (&str, &str),
        show: impl Fn(&Counts, &mut dyn FnMut(&str, u64)),
    ) {
        let name = format!("grpc_server_{name}_total");
        let mut family = Family::begin(out, &name, "counter", help);
        for (counts, method) in self.0.iter().zip(Method::ALL) {
            if counts.started.get() == 0 {
                continue;
            }
            let (service, kind) = (method.service(), method.streaming().label());
            let method = method.name();
            show(counts, &mut |code, value| {
                if value > 0 {
                    let labels = format!(
                        "{code}grpc_method=\"{method}\",grpc_service=\"{service}\",grpc_type=\"{kind}\""
                    );
                    family.sample(&labels, value);
                }
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn methods_that_were_called_are_shown_with_their_codes() {
        let calls = Calls::default();
        calls.of(Method::Range).started();
        calls.of(Method::Range).received();
        calls.of(Method::Range).handled(Code::NotFound);
        calls.of(Method::Watch).started();
        let mut text = String::new();
        calls.write(&mut text);
        let lines: Vec<&str> = text.lines().filter(|line| !line.starts_with('#')).collect();
        assert_eq!(
            lines,
            [
                "grpc_server_handled_total{grpc_code=\"NotFound\",grpc_method=\"Range\",grpc_service=\"etcdserverpb.KV\",grpc_type=\"unary\"} 1",
                "grpc_server_msg_received_total{grpc_method=\"Range\",grpc_service=\"etcdserverpb.KV\",grpc_type=\"unary\"} 1",
                "grpc_server_started_total{grpc_method=\"Range\",grpc_service=\"etcdserverpb.KV\",grpc_type=\"unary\"} 1",
                "grpc_server_started_total{grpc_method=\"Watch\",grpc_service=\"etcdserverpb.Watch\",grpc_type=\"bidi_stream\"} 1",
            ]
        );
    }
}
