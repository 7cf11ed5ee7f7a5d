//! Counters, gauges and histograms, and Prometheus' text format. Not here: etcd's metrics, the HTTP response.

pub mod process;
mod text;
mod value;

pub use text::{Counters, Family, Gauges, Info, Labelled, Metric, Page, label};
pub use value::{Counter, Gauge, Histogram};
