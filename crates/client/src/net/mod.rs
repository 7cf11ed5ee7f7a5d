//! Connections: opening (`dial`), reconnecting (`endpoint`, `redial`), choosing (`balancer`), sending
//! (`wire`), and HTTP pages (`page`).

pub(crate) mod balancer;
pub(crate) mod dial;
pub(crate) mod endpoint;
pub(crate) mod page;
mod redial;
pub(crate) mod srv;
pub(crate) mod wire;
