//! Prometheus' text format 0.0.4.

use std::collections::BTreeMap;
use std::fmt::{Display, Write as _};
use std::sync::Arc;

use etch_gotext::Float;
use parking_lot::Mutex;

use super::value::{Counter, Gauge, Histogram};

/// Writes the samples of one metric family. Labels are given as text: `a="b"` with commas between, or nothing.
pub struct Family<'a> {
    out: &'a mut String,
    name: &'a str,
}

impl<'a> Family<'a> {
    /// Appends the family's header to `out`.
    pub fn begin(out: &'a mut String, name: &'a str, kind: &str, help: &str) -> Self {
        let _ = writeln!(out, "# HELP {name} {help}\n# TYPE {name} {kind}");
        Family { out, name }
    }

    /// Appends a sample. [`Float`] shows a value as Go's client library does.
    pub fn sample(&mut self, labels: &str, value: impl Display) {
        self.line("", labels, value);
    }

    /// Appends a histogram. `cumulative` has a count for each bound, and then the total.
    pub fn histogram<N: Display>(
        &mut self,
        labels: &str,
        bounds: impl Iterator<Item = f64>,
        cumulative: impl Iterator<Item = N>,
        sum: f64,
    ) {
        let comma = if labels.is_empty() { "" } else { "," };
        for (bound, count) in bounds.chain([f64::INFINITY]).zip(cumulative) {
            self.line("_bucket", &format!("{labels}{comma}le=\"{}\"", Float(bound)), &count);
            if bound.is_infinite() {
                self.line("_sum", labels, Float(sum));
                self.line("_count", labels, count);
            }
        }
    }

    fn line(&mut self, suffix: &str, labels: &str, value: impl Display) {
        let (open, close) = if labels.is_empty() { ("", "") } else { ("{", "}") };
        let _ = writeln!(self.out, "{}{suffix}{open}{labels}{close} {value}", self.name);
    }
}

/// Formats a label as `name="value"`, escaping backslashes, quotes and line feeds in the value.
pub fn label(name: &str, value: &str) -> String {
    let value = value.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
    format!("{name}=\"{value}\"")
}

/// Formats labels with commas between them.
fn labels(names: &[&str], values: &[String]) -> String {
    let pairs = names.iter().zip(values);
    pairs.map(|(name, value)| label(name, value)).collect::<Vec<_>>().join(",")
}

/// The body of a `/metrics` response. Collects metric families and sorts them by name.
#[derive(Default)]
pub struct Page(BTreeMap<&'static str, String>);

/// A value that can be written as a complete metric family.
pub trait Metric {
    /// The Prometheus metric type: `counter`, `gauge` or `histogram`.
    const TYPE: &'static str;
    /// Appends the samples.
    fn write(&self, family: &mut Family<'_>);
    /// Returns `true` if the metric has no samples, in which case its family is omitted.
    fn is_empty(&self) -> bool {
        false
    }
}

impl Page {
    /// Adds a metric family, unless `metric` is empty.
    pub fn add<M: Metric>(&mut self, name: &'static str, help: &str, metric: &M) {
        if !metric.is_empty() {
            metric.write(&mut self.family(name, M::TYPE, help));
        }
    }

    /// Adds a metric family that has a single sample without labels.
    pub fn value(&mut self, name: &'static str, kind: &str, help: &str, value: f64) {
        self.family(name, kind, help).sample("", Float(value));
    }

    /// Writes the header of a metric family, and returns a writer for its samples.
    pub fn family(&mut self, name: &'static str, kind: &str, help: &str) -> Family<'_> {
        let out = self.0.entry(name).or_default();
        out.clear();
        Family::begin(out, name, kind, help)
    }

    /// Appends the whole page to `out`.
    pub fn finish(self, out: &mut String) {
        out.extend(self.0.into_values());
    }
}

impl Metric for Counter {
    const TYPE: &'static str = "counter";

    fn write(&self, family: &mut Family<'_>) {
        family.sample("", Float(self.get() as f64));
    }
}

impl Metric for Gauge {
    const TYPE: &'static str = "gauge";

    fn write(&self, family: &mut Family<'_>) {
        family.sample("", Float(self.get() as f64));
    }
}

impl Metric for Histogram {
    const TYPE: &'static str = "histogram";

    fn write(&self, family: &mut Family<'_>) {
        Histogram::write(self, family, "");
    }
}

/// An info metric: a gauge that is always 1 and carries its information in a label. The metric is
/// omitted until the label's value is set.
#[derive(Debug)]
pub struct Info {
    label: &'static str,
    fact: Mutex<Option<String>>,
}

impl Info {
    /// Creates an info metric with the label name `label` and no label value yet.
    pub fn new(label: &'static str) -> Info {
        Info { label, fact: Mutex::new(None) }
    }

    /// Sets the label's value.
    pub fn set(&self, fact: impl Into<String>) {
        *self.fact.lock() = Some(fact.into());
    }

    /// Returns the label's value, if it has been set.
    pub fn get(&self) -> Option<String> {
        self.fact.lock().clone()
    }
}

impl Metric for Info {
    const TYPE: &'static str = "gauge";

    fn write(&self, family: &mut Family<'_>) {
        if let Some(fact) = self.get() {
            family.sample(&label(self.label, &fact), 1);
        }
    }

    fn is_empty(&self) -> bool {
        self.get().is_none()
    }
}

/// A metric family with `N` labels. Updates take a lock, so use it only for rare events. A series
/// is created by its first update.
#[derive(Debug)]
pub struct Labelled<const N: usize, const COUNTER: bool> {
    labels: [&'static str; N],
    series: Mutex<BTreeMap<[String; N], i64>>,
}

/// A family of counters with `N` labels.
pub type Counters<const N: usize> = Labelled<N, true>;
/// A family of gauges with `N` labels.
pub type Gauges<const N: usize> = Labelled<N, false>;

/// The maximum number of series in a family. A limit is needed because label values may come from
/// clients.
const SERIES_MAX: usize = 1_000;

impl<const N: usize, const COUNTER: bool> Labelled<N, COUNTER> {
    /// A family with these label names and no series.
    pub fn new(labels: [&'static str; N]) -> Self {
        Labelled { labels, series: Mutex::new(BTreeMap::new()) }
    }

    /// Adds `n` to the series with these label values.
    pub fn add(&self, values: [&str; N], n: i64) {
        self.update(values, |value| *value += n);
    }

    /// Sets the series with these label values to `n`.
    pub fn set(&self, values: [&str; N], n: i64) {
        self.update(values, |value| *value = n);
    }

    /// Replaces all series with `values`. Values that have the same labels are summed.
    pub fn replace(&self, values: impl IntoIterator<Item = ([String; N], i64)>) {
        let mut series = BTreeMap::new();
        for (labels, n) in values {
            *series.entry(labels).or_default() += n;
        }
        *self.series.lock() = series;
    }

    /// Sets the given series to 1, and all other existing series to 0.
    pub fn set_only(&self, values: impl IntoIterator<Item = [String; N]>) {
        let mut series = self.series.lock();
        series.values_mut().for_each(|value| *value = 0);
        for labels in values {
            if series.len() < SERIES_MAX || series.contains_key(&labels) {
                series.insert(labels, 1);
            }
        }
    }

    /// Removes the series for whose label values and value `keep` returns false.
    pub fn retain(&self, keep: impl Fn(&[String; N], i64) -> bool) {
        let mut series = self.series.lock();
        series.retain(|labels, value| keep(labels, *value));
    }

    fn update(&self, values: [&str; N], change: impl FnOnce(&mut i64)) {
        let mut series = self.series.lock();
        let key = values.map(str::to_owned);
        if series.len() < SERIES_MAX || series.contains_key(&key) {
            change(series.entry(key).or_default());
        }
    }
}

impl<const N: usize, const COUNTER: bool> Metric for Labelled<N, COUNTER> {
    const TYPE: &'static str = if COUNTER { "counter" } else { "gauge" };

    fn write(&self, family: &mut Family<'_>) {
        for (values, value) in self.series.lock().iter() {
            family.sample(&labels(&self.labels, values), Float(*value as f64));
        }
    }

    fn is_empty(&self) -> bool {
        self.series.lock().is_empty()
    }
}

/// A family of counters with `N` labels, for frequent events. A thread looks up a series once, and
/// then increments it without a lock.
#[derive(Debug)]
pub struct FrequentCounters<const N: usize> {
    labels: [&'static str; N],
    series: Mutex<BTreeMap<[String; N], Arc<etch_per_thread::Counter>>>,
}

impl<const N: usize> FrequentCounters<N> {
    /// A family with these label names and no series.
    pub fn new(labels: [&'static str; N]) -> Self {
        FrequentCounters { labels, series: Mutex::default() }
    }

    /// Returns the counter of the series with these label values, which is created if necessary. If
    /// the family has too many series, the new counter is not exported.
    pub fn series(&self, values: [&str; N]) -> Arc<etch_per_thread::Counter> {
        let mut series = self.series.lock();
        let key = values.map(str::to_owned);
        if series.len() >= SERIES_MAX && !series.contains_key(&key) {
            return Arc::default();
        }
        Arc::clone(series.entry(key).or_default())
    }
}

impl<const N: usize> Metric for FrequentCounters<N> {
    const TYPE: &'static str = "counter";

    fn write(&self, family: &mut Family<'_>) {
        for (values, count) in self.series.lock().iter() {
            family.sample(&labels(&self.labels, values), Float(count.get() as f64));
        }
    }

    fn is_empty(&self) -> bool {
        self.series.lock().is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn families_are_sorted_and_labels_escaped() {
        let mut page = Page::default();
        let counters = Counters::new(["a", "b"]);
        page.add("z_total", "Z.", &counters);
        counters.add(["x\"y", "\\\n"], 2);
        let info = Info::new("version");
        info.set("1");
        page.add("z_total", "Z.", &counters);
        page.add("a_info", "A.", &info);
        let mut out = String::new();
        page.finish(&mut out);
        assert_eq!(
            out,
            "# HELP a_info A.\n# TYPE a_info gauge\na_info{version=\"1\"} 1\n\
             # HELP z_total Z.\n# TYPE z_total counter\nz_total{a=\"x\\\"y\",b=\"\\\\\\n\"} 2\n"
        );
    }

    #[test]
    fn series_that_are_not_named_stay_at_0() {
        let gauges = Gauges::new(["a"]);
        let set_only = |labels: &[&str]| {
            gauges.set_only(labels.iter().map(|label| [(*label).to_owned()]));
            let mut out = String::new();
            gauges.write(&mut Family { out: &mut out, name: "x" });
            out
        };
        assert_eq!(set_only(&["1", "2"]), "x{a=\"1\"} 1\nx{a=\"2\"} 1\n");
        assert_eq!(set_only(&["2", "3"]), "x{a=\"1\"} 0\nx{a=\"2\"} 1\nx{a=\"3\"} 1\n");
    }

    #[test]
    fn frequent_counters_keep_counting_known_series_at_the_bound() {
        let counters = FrequentCounters::new(["a"]);
        for n in (0..2 * SERIES_MAX).chain([0]) {
            counters.series([&n.to_string()]).add(1);
        }
        let mut out = String::new();
        counters.write(&mut Family { out: &mut out, name: "x" });
        assert_eq!(out.lines().count(), SERIES_MAX);
        assert!(out.starts_with("x{a=\"0\"} 2\nx{a=\"1\"} 1\n"), "{out}");
    }

    #[test]
    fn labels_of_strangers_have_a_bound() {
        let counters = Counters::new(["a"]);
        for n in 0..2 * SERIES_MAX {
            counters.add([&n.to_string()], 1);
        }
        let mut out = String::new();
        counters.write(&mut Family { out: &mut out, name: "x" });
        assert_eq!(out.lines().count(), SERIES_MAX);
    }
}
