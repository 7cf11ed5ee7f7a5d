//! Transports on loopback, against each other, scripted peers and etcd. Not here: the codecs alone.

mod etcd;
mod member;
mod messages;
mod pauses;
mod pool;
mod refusals;
mod snapshots;
