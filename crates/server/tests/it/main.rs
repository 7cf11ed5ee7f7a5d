//! The server's integration tests. They form one binary, so that they are linked only once. Only
//! `leftovers.rs` is apart, because it measures its whole process.

mod cold;
mod embed;
