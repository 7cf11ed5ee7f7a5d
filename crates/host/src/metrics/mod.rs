//! Counters, gauges and histograms, and Prometheus' text format. Not here: the names of metrics, the HTTP response.

mod text;
mod value;

pub use text::{Counters, Family, Gauges, Info, Labelled, Metric, Page, label};
pub use value::{Counter, Gauge, Histogram};
