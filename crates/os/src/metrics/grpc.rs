//! Counters of gRPC calls by method: started, handled by code, messages in and out. Each network
//! thread counts on its own cache lines.

use std::time::Duration;

use etch_api::methods::Streaming;
use etch_api::{Code, Method};
use etch_gotext::Float;
use etch_per_thread::PerThread;

use super::{Counter, Histogram, Page};

/// One thread's counts for one method, on cache lines of their own.
#[derive(Default)]
#[repr(align(64))]
struct Counts {
    started: Counter,
    received: Counter,
    sent: Counter,
    handled: [Counter; Code::ALL.len()],
}

/// The counters of all methods.
pub struct Grpc {
    /// The counters of each thread, indexed by method.
    shards: PerThread<Vec<Counts>>,
    /// A histogram of call durations for each method. Present only with `--metrics=extensive`.
    times: Option<Vec<Histogram>>,
    /// The methods in the order of the `/metrics` output. Lock, election and etch-specific methods
    /// appear there after their first call, and all other methods from the start.
    sorted: Vec<Method>,
    /// Whether series are omitted while their count is zero.
    is_sparse: bool,
}

impl Grpc {
    /// Creates the counters of a proxy. As in etcd's proxy, series whose count is zero are omitted.
    pub fn sparse() -> Grpc {
        Grpc { is_sparse: true, ..Grpc::new(false) }
    }

    /// Creates the gRPC call counters of a member. `extensive` adds histograms of call durations.
    pub fn new(extensive: bool) -> Grpc {
        let mut sorted = Method::ALL.to_vec();
        sorted.sort_by_key(|method| (method.name(), method.service()));
        Grpc {
            shards: PerThread::default(),
            times: extensive.then(|| Method::ALL.iter().map(|_| Histogram::calls()).collect()),
            sorted,
            is_sparse: false,
        }
    }

    fn counts(&self, method: Method) -> &Counts {
        let methods = || Method::ALL.iter().map(|_| Counts::default()).collect();
        &self.shards.own_or_init(methods)[method as usize]
    }

    /// Counts the start of a call, and for a unary call its request message.
    pub fn started(&self, method: Method) {
        let counts = self.counts(method);
        counts.started.inc();
        if method.streaming() == Streaming::Unary {
            counts.received.inc();
        }
    }

    /// Counts the end of a call, and for a unary call its response message. As in etcd, an error
    /// also counts as a sent message.
    pub fn handled(&self, method: Method, code: Code, took: Duration) {
        let counts = self.counts(method);
        counts.handled[code as usize].inc();
        if method.streaming() == Streaming::Unary {
            counts.sent.inc();
        }
        if let Some(times) = &self.times {
            times[method as usize].observe(took);
        }
    }

    /// Counts messages that were received on a stream.
    pub fn received(&self, method: Method, n: u64) {
        self.counts(method).received.add(n);
    }

    /// Counts messages that were sent on a stream.
    pub fn sent(&self, method: Method, n: u64) {
        self.counts(method).sent.add(n);
    }

    /// How many unary calls have failed.
    pub fn failed(&self) -> u64 {
        let unary = |method: &&Method| method.streaming() == Streaming::Unary;
        let methods = || Method::ALL.iter().filter(unary);
        let counts = self.shards.all().flat_map(|s| methods().map(|method| &s[*method as usize]));
        let failed = |code: &&Code| **code != Code::Ok;
        let of = |c: &Counts| -> u64 {
            Code::ALL.iter().filter(failed).map(|code| c.handled[*code as usize].get()).sum()
        };
        counts.map(of).sum()
    }

    fn appears_on_first_call(&self, method: Method) -> bool {
        self.is_sparse
            || method.service().starts_with("v3")
            || method.service().starts_with("etchpb")
    }

    /// Adds the `grpc_server_*` metric families to the `/metrics` response `page`.
    pub fn write(&self, page: &mut Page) {
        let total = |method: Method, of: fn(&Counts) -> u64| -> f64 {
            self.shards.all().map(|shard| of(&shard[method as usize])).sum::<u64>() as f64
        };
        for (name, help, of) in [
            (
                "grpc_server_started_total",
                "Calls started.",
                (|c| c.started.get()) as fn(&Counts) -> u64,
            ),
            ("grpc_server_msg_received_total", "Messages received.", |c| c.received.get()),
            ("grpc_server_msg_sent_total", "Messages sent.", |c| c.sent.get()),
        ] {
            let mut family = page.family(name, "counter", help);
            for &method in &self.sorted {
                let total = total(method, of);
                if total > 0.0 || !self.appears_on_first_call(method) {
                    family.sample(&labels(method), Float(total));
                }
            }
        }
        let name = "grpc_server_handled_total";
        let mut family = page.family(name, "counter", "Calls ended, by status code.");
        for code in Code::ALL {
            let number = code as usize;
            let code = code.name();
            for &method in &self.sorted {
                let counts = self.shards.all().map(|shard| &shard[method as usize]);
                let n: u64 = counts.map(|counts| counts.handled[number].get()).sum();
                if n == 0 && self.appears_on_first_call(method) {
                    continue;
                }
                let labels = format!("grpc_code=\"{code}\",{}", labels(method));
                family.sample(&labels, Float(n as f64));
            }
        }
        if let Some(times) = &self.times {
            let name = "grpc_server_handling_seconds";
            let mut family = page.family(name, "histogram", "Duration of calls.");
            for &method in &self.sorted {
                if self.appears_on_first_call(method) && total(method, |c| c.started.get()) == 0.0 {
                    continue;
                }
                times[method as usize].write(&mut family, &labels(method));
            }
        }
    }
}

fn labels(method: Method) -> String {
    let service = method.service();
    let name = method.name();
    let kind = method.streaming().label();
    format!("grpc_method=\"{name}\",grpc_service=\"{service}\",grpc_type=\"{kind}\"")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn page(grpc: &Grpc) -> String {
        let mut page = Page::default();
        grpc.write(&mut page);
        let mut out = String::new();
        page.finish(&mut out);
        out
    }

    #[test]
    fn every_method_and_code_is_there_from_the_start() {
        let text = page(&Grpc::new(true));
        let series = |start: &str| text.lines().filter(|line| line.starts_with(start)).count();
        assert_eq!(series("grpc_server_handled_total{"), 45 * 17);
        assert_eq!(series("grpc_server_started_total{"), 45);
        assert_eq!(series("grpc_server_handling_seconds_count{"), 45);
        assert!(text.contains(
            "grpc_server_handled_total{grpc_code=\"Canceled\",grpc_method=\"Watch\",\
             grpc_service=\"etcdserverpb.Watch\",grpc_type=\"bidi_stream\"} 0\n"
        ));
        assert!(!page(&Grpc::new(false)).contains("handling_seconds"));
    }

    #[test]
    fn threads_add_up() {
        let grpc = Grpc::new(true);
        std::thread::scope(|scope| {
            for _ in 0..3 {
                scope.spawn(|| {
                    grpc.started(Method::Put);
                    grpc.handled(Method::Put, Code::Ok, Duration::from_millis(7));
                });
            }
        });
        grpc.handled(Method::Put, Code::NotFound, Duration::from_secs(20));
        assert_eq!(grpc.failed(), 1);
        grpc.started(Method::Watch);
        grpc.sent(Method::Watch, 5);
        grpc.handled(Method::Watch, Code::Unavailable, Duration::ZERO);
        let text = page(&grpc);
        let put = "grpc_method=\"Put\",grpc_service=\"etcdserverpb.KV\",grpc_type=\"unary\"";
        let watch =
            "grpc_method=\"Watch\",grpc_service=\"etcdserverpb.Watch\",grpc_type=\"bidi_stream\"";
        for line in [
            format!("grpc_server_started_total{{{put}}} 3"),
            format!("grpc_server_msg_received_total{{{put}}} 3"),
            format!("grpc_server_msg_sent_total{{{put}}} 4"),
            format!("grpc_server_handled_total{{grpc_code=\"OK\",{put}}} 3"),
            format!("grpc_server_handling_seconds_bucket{{{put},le=\"0.01\"}} 3"),
            format!("grpc_server_msg_received_total{{{watch}}} 0"),
            format!("grpc_server_msg_sent_total{{{watch}}} 5"),
            format!("grpc_server_handled_total{{grpc_code=\"Unavailable\",{watch}}} 1"),
        ] {
            assert!(text.lines().any(|l| l == line), "{line}");
        }
    }
}
