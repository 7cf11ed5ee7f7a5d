//! Integration tests of the transport on loopback: against another transport, scripted peers and
//! etcd.

mod etcd;
mod member;
mod messages;
mod pauses;
mod pool;
mod refusals;
mod snapshots;
mod urls;
