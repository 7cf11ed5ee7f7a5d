//! TLS for ports ([`Acceptor`]), connections between members ([`Connector`]) and clients ([`Client`]).
//!
//! This crate loads and validates [`Options`], reloads changed files, limits handshakes, performs
//! etcd's certificate checks (CAs, common names, SANs, revocation) and generates self-signed
//! certificates. It does not log: events go to a callback of the [`Acceptor`] or [`Connector`].
//!
//! ```no_run
//! # async fn serve(socket: tokio::net::TcpStream) {
//! use etch_tls::{Acceptor, Bounds, HandshakeLimiter, Options, SanCheck};
//!
//! let options = Options {
//!     cert_file: "server.pem".into(),
//!     key_file: "server-key.pem".into(),
//!     ..Options::default()
//! };
//! let acceptor = Acceptor::new(options, Box::new(|event| eprintln!("{event:?}"))).expect("good files");
//! let limiter = HandshakeLimiter::new(Bounds::default());
//! let remote = socket.peer_addr().ok();
//! match acceptor.accept(socket, remote, &limiter, SanCheck::Skip).await {
//!     Ok(secured) => drop(secured.io),
//!     Err(refused) => eprintln!("{}", refused.why),
//! }
//! # }
//! ```

#![forbid(unsafe_code)]

mod accept;
mod acceptor;
mod anchors;
mod certificate;
pub mod certs_dir;
mod chain;
mod ciphers;
mod client;
mod connector;
mod constraints;
mod crl;
mod expiry;
mod fault;
mod files;
#[doc(hidden)]
pub mod fuzzing;
mod handshake;
mod handshake_limiter;
mod identity;
mod key_file;
mod last_good;
mod leaf;
mod names;
mod options;
mod own_trust;
mod pem_text;
mod policies;
mod reasons;
mod reloader;
mod revocation;
mod san;
mod self_signed;
mod signature;
pub mod text_file;
mod verifier;
mod watched;

pub use accept::{Refused, SanCheck, Secured};
pub use acceptor::Acceptor;
pub use anchors::{AuthorityUse, Tracked};
pub use certificate::common_name;
pub use ciphers::{check as check_ciphers, check_http2};
pub use client::{Client, Trust};
pub use connector::{Connector, PeerClientOptions};
pub use expiry::{ClientCertificate, Expiry};
pub use fault::{AlertDescription, DialFault};
pub use files::{Named, read_file};
pub use handshake::handshake;
pub use handshake_limiter::{Bounds, HandshakeLimiter};
pub use key_file::first_block;
pub use last_good::LastGood;
pub use leaf::public_key;
pub use options::{Options, Version};
pub use pem_text::skipped_certificates;
pub use reloader::Reloader;
pub use self_signed::{SelfSigned, self_signed};
pub use watched::Event;

#[cfg(test)]
mod tests;
