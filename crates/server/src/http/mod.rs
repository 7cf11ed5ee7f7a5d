//! The HTTP pages of the client, metrics and peer ports (`pages`, `health`). HTTP/1.1 requests
//! (`serve`) and HTTP/2 requests that are not gRPC get the same pages.

mod health;
mod pages;
mod query;
mod serve;
mod source;

pub use etch_transcode::page::{error, not_found, packed, page, text, whole, wrong_method};
pub use health::unhealthy;
pub use pages::{
    Pages, Settings, Site, TlsInfo, authority, finish, member_list, metrics_page, redirect,
};
pub use query::{cleaned, host_name, pairs};
pub use serve::serve_port;

#[cfg(test)]
mod tests;
