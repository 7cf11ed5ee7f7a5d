//! HTTP: the pages of the client, metrics and peer ports (`pages`, `health`), and the HTTP/1.1
//! server (`serve`). HTTP/2 requests that are not gRPC get the same pages.

mod health;
mod pages;
mod query;
mod serve;
mod source;

pub use health::unhealthy;
pub use pages::{
    Pages, Settings, Site, TlsInfo, authority, error, finish, member_list, metrics_page, not_found,
    page, redirect, text, wrong_method,
};
pub use query::{cleaned, host_name, pairs};
pub use serve::{Http1Limits, serve_http1, serve_port, serve_streaming, whole};

#[cfg(test)]
mod tests;
