//! Fuzz targets for every parser of untrusted bytes: files, requests, log entries, flags and
//! connections. No parser may panic, hang, or use unbounded memory.
//!
//! Both cargo-fuzz (`libfuzzer/`) and our own runner for stable Rust (`main.rs`) use the targets.
//! Most targets do not check the parsed result. If a parser has an encoder, its target checks the
//! round trip.

mod bytes;
pub mod corpus;
pub mod memory;
pub mod mutate;
mod targets;
mod turns;

pub use bytes::Bits;

/// A parser under test.
pub struct Target {
    /// The name of the cargo-fuzz target and of the corpus directory.
    pub name: &'static str,
    /// Runs the parser on arbitrary bytes. Panics if it finds a bug.
    pub run: fn(&[u8]),
    /// Returns valid inputs, which are added to the corpus.
    pub seeds: fn() -> Vec<Vec<u8>>,
    /// The memory limit for one input, in bytes. The runner adds a multiple of the input's size.
    pub memory: usize,
}

/// All fuzz targets.
pub const TARGETS: &[Target] = &[
    targets::wal::TARGET,
    targets::wal::RECORDS,
    targets::snap::TARGET,
    targets::segment::TARGET,
    targets::values::TARGET,
    targets::export::TARGET,
    targets::db::TARGET,
    targets::db::ROWS,
    targets::requests::TARGET,
    targets::entries::TARGET,
    targets::entries::APPLY,
    targets::auth::TARGET,
    targets::jwt::TARGET,
    targets::feed::TARGET,
    targets::x509::TARGET,
    targets::config::FLAGS,
    targets::config::FILE,
    targets::config::ENV_FILE,
    targets::config::URLS,
    targets::port::HTTP1,
    targets::json::JSON,
    targets::peer::TARGET,
    targets::port::HTTP2,
    targets::port::GRPC,
    targets::rpc_client::TARGET,
    targets::text::TARGET,
    targets::config::LIMITS,
    targets::config::DOCTOR,
    targets::net::ADDRESSES,
    targets::net::TUNNEL,
    targets::http_api::TARGET,
    targets::namespace::TARGET,
    targets::status::TARGET,
    targets::ctl::COMMANDS,
    targets::ctl::TXN,
    targets::v2::TARGET,
];

/// Returns the target with this name.
pub fn target(name: &str) -> Option<&'static Target> {
    TARGETS.iter().find(|target| target.name == name)
}

/// Runs the named target on one input. The cargo-fuzz targets call this function.
pub fn run(name: &str, input: &[u8]) {
    let target = target(name).unwrap_or_else(|| panic!("no target is called {name}"));
    (target.run)(input);
}

/// Calls `run` on a thread whose stack is large enough for the most deeply nested transaction, as
/// in the server.
pub fn on_large_stack(run: impl FnOnce() + Send) {
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().stack_size(etch_state::txn::STACK);
        let thread = thread.spawn_scoped(scope, run).expect("a thread");
        if let Err(panic) = thread.join() {
            std::panic::resume_unwind(panic);
        }
    });
}
