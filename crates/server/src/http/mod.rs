//! The HTTP pages of the client, metrics and peer ports (`pages`, `health`). HTTP/1.1 requests
//! (`serve`) and HTTP/2 requests that are not gRPC get the same pages.

mod health;
mod pages;
#[cfg(feature = "pprof")]
mod profile;
mod query;
mod serve;
mod source;

pub use etch_transcode::origin::host_name;
pub use etch_transcode::page::{error, not_found, packed, page, text, whole, wrong_method};
pub use health::unhealthy;
pub use pages::{
    Pages, Settings, Site, TlsInfo, finish, member_list, metrics_page, own_hosts, redirect,
};
pub use query::{cleaned, pairs};
pub use serve::serve_port;

#[cfg(test)]
mod tests;
