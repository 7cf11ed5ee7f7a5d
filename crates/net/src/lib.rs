//! How every part of etch reaches a host: the syntax of addresses ([`Url`], [`Address`],
//! [`InitialCluster`]), name resolution ([`resolve`], [`Resolver`]), and connections ([`connect()`],
//! [`dial()`]), which for clients can go through `HTTPS_PROXY`. Behaviour and error texts follow Go's
//! library, so that a network that works with etcd works with etch. [`http_client`] makes HTTP/1.1
//! requests over such connections.
//!
//! The futures of lookups and dials are boxed, so that they are not compiled again in each crate
//! that awaits them.

#![forbid(unsafe_code)]

mod address;
mod compare;
mod connect;
mod dial;
mod error;
#[doc(hidden)]
pub mod fuzzing;
mod hosts;
pub mod http_client;
pub mod keepalive;
mod name_server;
mod nss;
mod race;
mod resolver;
mod srv;
mod tunnel;

pub use address::endpoint::{Address, Target};
pub use address::members::{InitialCluster, ListEntry, ListError};
pub use address::network::Network;
pub use address::url_error::{SyntaxError, UrlError};
pub use address::urls::{self, Url};
pub use address::{join_host_port, parse_ip, peers as peer_urls, split_host_port};
pub use compare::{
    LOOKUP_RETRY_INTERVAL, Lookup, UrlResolver, check_advertised_blocking, lowest_address,
    same_texts,
};
pub use connect::{Route, Stream, connect, connect_tuned, open_socket};
pub use dial::{DialOptions, dial};
pub use error::{Error, with_context};
pub use nss::disable_nss;
pub use race::race;
pub use resolver::{Resolver, resolve, resolve_blocking};
pub use srv::{Service, service_names};
