//! Counters, gauges and histograms, and Prometheus' text format.

mod grpc;
pub mod process;
mod text;
mod value;

pub use grpc::Grpc;
pub use text::{Counters, Family, FrequentCounters, Gauges, Info, Labelled, Metric, Page, label};
pub use value::{Counter, Gauge, Histogram};
