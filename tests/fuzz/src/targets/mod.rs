//! The fuzz targets, with one file for each kind of input.

pub mod auth;
pub mod config;
pub mod ctl;
pub mod db;
pub mod entries;
pub mod export;
pub mod feed;
pub mod http_api;
pub mod json;
pub mod jwt;
pub mod namespace;
pub mod net;
pub mod peer;
pub mod port;
pub mod requests;
pub mod rpc_client;
pub mod segment;
pub mod snap;
pub mod status;
pub mod text;
pub mod v2;
pub mod values;
pub mod wal;
pub mod x509;
