//! Transports that talk to each other over loopback, to hand-written peers, and to a real etcd. Not here: the codecs
//! by themselves.

mod etcd;
mod member;
mod messages;
mod pauses;
mod pool;
mod refusals;
mod snapshots;
