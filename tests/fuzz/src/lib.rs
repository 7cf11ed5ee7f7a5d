//! Fuzz targets for every parser of outside bytes: files, requests, log entries, flags, and connections. None
//! may panic, hang, or use unbounded memory.
//!
//! What lives here: the targets, which `libfuzzer/` (cargo-fuzz) and the runner for a stable toolchain (`main`)
//! share; the runner's mutations, corpus and memory limit. What does not: whether results are right, except
//! where a parser has an inverse.

mod bytes;
pub mod corpus;
pub mod memory;
pub mod mutate;
mod targets;
mod turns;

pub use bytes::Bits;

/// A parser under test.
pub struct Target {
    /// Its name: of its corpus' directory, and of the cargo-fuzz target.
    pub name: &'static str,
    /// Takes whatever comes; panics where something is wrong.
    pub run: fn(&[u8]),
    /// Inputs of the right form, beside the corpus.
    pub seeds: fn() -> Vec<Vec<u8>>,
    /// What a run may take at the most, in bytes, beside a multiple of its input.
    pub memory: usize,
}

/// All of them.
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
    #[cfg(feature = "server")]
    targets::jwt::TARGET,
    #[cfg(feature = "server")]
    targets::feed::TARGET,
    #[cfg(feature = "server")]
    targets::x509::TARGET,
    #[cfg(feature = "server")]
    targets::config::FLAGS,
    #[cfg(feature = "server")]
    targets::config::FILE,
    #[cfg(feature = "server")]
    targets::config::URLS,
    #[cfg(feature = "server")]
    targets::port::HTTP1,
    targets::json::JSON,
    targets::json::SOCKET,
    targets::peer::TARGET,
    targets::port::HTTP2,
    targets::port::GRPC,
    targets::rpc_client::TARGET,
    targets::text::TARGET,
    #[cfg(feature = "server")]
    targets::config::LIMITS,
    #[cfg(feature = "server")]
    targets::config::DOCTOR,
    #[cfg(feature = "server")]
    targets::net::ADDRESSES,
    #[cfg(feature = "server")]
    targets::net::TUNNEL,
    #[cfg(feature = "server")]
    targets::http_api::TARGET,
    #[cfg(feature = "server")]
    targets::namespace::TARGET,
    #[cfg(feature = "server")]
    targets::status::TARGET,
    #[cfg(feature = "server")]
    targets::ctl::COMMANDS,
    #[cfg(feature = "server")]
    targets::ctl::TXN,
    #[cfg(feature = "server")]
    targets::v2::TARGET,
];

/// The target of a name.
pub fn target(name: &str) -> Option<&'static Target> {
    TARGETS.iter().find(|target| target.name == name)
}

/// Runs a target by its name; for cargo-fuzz.
pub fn run(name: &str, input: &[u8]) {
    let target = target(name).unwrap_or_else(|| panic!("no target is called {name}"));
    (target.run)(input);
}

/// Runs this where transactions as deep as they may be nested find room on the stack, as in the server.
pub fn on_large_stack(run: impl FnOnce() + Send) {
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().stack_size(etch_state::txn::STACK);
        let thread = thread.spawn_scoped(scope, run).expect("a thread");
        if let Err(panic) = thread.join() {
            std::panic::resume_unwind(panic);
        }
    });
}
