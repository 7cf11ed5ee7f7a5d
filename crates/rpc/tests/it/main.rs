//! All integration tests of this crate in one program, so that their dependencies are compiled only once: a server, and
//! a client that speaks HTTP/2 to it.

mod abuse;
mod back_pressure;
mod common;
mod deadlines;
mod floods;
mod headers;
mod pages;
mod pings;
mod streams;
mod turns;
mod unary;
