//! Connections: opening (`dial`), reconnecting (`endpoint`), choosing (`balancer`), sending
//! (`wire`), and HTTP pages (`page`).

pub(crate) mod balancer;
pub(crate) mod dial;
pub(crate) mod endpoint;
pub(crate) mod page;
pub(crate) mod srv;
pub(crate) mod wire;
