//! Counters, gauges and histograms, and Prometheus' text format. Not here: etcd's metrics, the HTTP response.

mod grpc;
pub mod process;
mod text;
mod value;

pub use grpc::Grpc;
pub use text::{Counters, Family, Gauges, Info, Labelled, Metric, Page, label};
pub use value::{Counter, Gauge, Histogram};
