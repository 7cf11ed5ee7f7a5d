//! CPU profiling for `--enable-pprof`. Answers requests under `/debug/pprof/` in the format that
//! `go tool pprof` reads. Go's other profiles, such as heap, goroutine and mutex, are not
//! available.

use std::collections::HashMap;
use std::env;
use std::thread;
use std::time::{Duration, UNIX_EPOCH};

use pprof::{Frames, ProfilerGuardBuilder, Report};
use prost::Message;

/// Samples per second, as in Go.
const FREQUENCY: i32 = 100;
/// The default duration of a profile, as in Go, and the maximum duration.
const SECONDS: (u64, u64) = (30, 600);
/// Libraries in which no samples are taken. A profiling signal that arrives during stack unwinding
/// must not unwind the stack again.
const LEFT_OUT: [&str; 2] = ["libgcc", "vdso"];

const INDEX: &str = "<html><head><title>/debug/pprof/</title></head><body>\n\
    <p>Profiles:</p>\n<ul>\n\
    <li><a href=\"profile?seconds=30\">profile</a>: where the processor's time goes</li>\n\
    <li><a href=\"cmdline\">cmdline</a>: the command line</li>\n\
    </ul>\n</body></html>\n";

/// The HTTP response to a request under `/debug/pprof/`.
#[derive(Debug)]
pub struct ProfileResponse {
    /// The HTTP status code.
    pub status: u16,
    /// The `Content-Type` of the body.
    pub kind: &'static str,
    /// The body.
    pub body: Vec<u8>,
}

impl ProfileResponse {
    fn text(status: u16, text: impl Into<Vec<u8>>) -> Self {
        Self { status, kind: "text/plain; charset=utf-8", body: text.into() }
    }
}

/// Handles a request. `path` includes the prefix `/debug/pprof/`.
///
/// A profile request blocks for the requested duration, so call this function on a thread that may
/// block.
pub fn answer(path: &str, query: Option<&str>) -> ProfileResponse {
    match path.strip_prefix("/debug/pprof/") {
        Some("") => {
            ProfileResponse { status: 200, kind: "text/html; charset=utf-8", body: INDEX.into() }
        }
        Some("cmdline") => {
            let words: Vec<_> = env::args_os().map(|w| w.to_string_lossy().into_owned()).collect();
            ProfileResponse::text(200, words.join("\0"))
        }
        Some("profile") => match cpu(time(query)) {
            Ok(body) => ProfileResponse { status: 200, kind: "application/octet-stream", body },
            Err(why) => {
                ProfileResponse::text(500, format!("Could not enable CPU profiling: {why}\n"))
            }
        },
        _ => ProfileResponse::text(404, "Unknown profile\n"),
    }
}

fn time(query: Option<&str>) -> Duration {
    let mut words = query.unwrap_or_default().split('&');
    let seconds = words.find_map(|word| word.strip_prefix("seconds=")?.parse().ok());
    let seconds = seconds.filter(|n| *n > 0).unwrap_or(SECONDS.0).min(SECONDS.1);
    Duration::from_secs(seconds)
}

/// Profiles the whole process for `time`, blocking this thread, and returns the encoded profile.
/// Fails if another profile is in progress, or if the kernel provides no timer.
fn cpu(time: Duration) -> Result<Vec<u8>, pprof::Error> {
    let watch = ProfilerGuardBuilder::default().frequency(FREQUENCY).blocklist(&LEFT_OUT);
    let watch = watch.build()?;
    thread::sleep(time);
    let report = watch.report().build()?;
    Ok(encode(&report).encode_to_vec())
}

fn encode(report: &Report) -> Profile {
    let mut profile = Profile::default();
    let mut names = Names::default();
    let period = 1_000_000_000 / i64::from(FREQUENCY);
    let mut locations = HashMap::new();
    let samples = names.value_type("samples", "count");
    let time = names.value_type("cpu", "nanoseconds");
    let thread = names.of("thread");
    for (frames, count) in &report.data {
        let count = i64::try_from(*count).unwrap_or(i64::MAX);
        let label = Label { key: thread, text: names.of(&frames.thread_name) };
        let location_ids = stack(frames, &mut names, &mut locations, &mut profile);
        let values = vec![count, count.saturating_mul(period)];
        profile.samples.push(Sample { location_ids, values, labels: vec![label] });
    }
    let timing = &report.timing;
    let began = timing.start_time.duration_since(UNIX_EPOCH).unwrap_or_default();
    let nanos = |d: Duration| i64::try_from(d.as_nanos()).unwrap_or(i64::MAX);
    profile.time_nanos = nanos(began);
    profile.duration_nanos = nanos(timing.duration);
    profile.sample_types = vec![samples, time];
    profile.period_type = Some(time);
    profile.period = period;
    profile.strings = names.list;
    profile
}

/// Returns the location IDs of a stack, innermost first, and adds new locations to `profile`. A
/// location is identified by all the functions that are inlined at it.
fn stack(
    frames: &Frames,
    names: &mut Names,
    locations: &mut HashMap<Vec<(i64, i64, i64)>, u64>,
    profile: &mut Profile,
) -> Vec<u64> {
    let mut ids = Vec::with_capacity(frames.frames.len());
    for frame in &frames.frames {
        let place: Vec<_> = frame
            .iter()
            .map(|s| (names.of(&s.name()), names.of(&s.filename()), i64::from(s.lineno())))
            .collect();
        let next = locations.len() as u64 + 1;
        let id = *locations.entry(place).or_insert_with_key(|place| {
            let lines = place.iter().map(|(name, file, line)| {
                let id = profile.functions.len() as u64 + 1;
                profile.functions.push(Function { id, name: *name, file: *file });
                Line { function_id: id, line: *line }
            });
            profile.locations.push(Location { id: next, lines: lines.collect() });
            next
        });
        ids.push(id);
    }
    ids
}

/// The string table of a profile, without duplicates. The first string is empty.
struct Names {
    list: Vec<String>,
    places: HashMap<String, i64>,
}

impl Default for Names {
    fn default() -> Self {
        let mut names = Self { list: Vec::new(), places: HashMap::new() };
        names.of("");
        names
    }
}

impl Names {
    fn of(&mut self, name: &str) -> i64 {
        if let Some(place) = self.places.get(name) {
            return *place;
        }
        let place = self.list.len() as i64;
        self.list.push(name.to_owned());
        self.places.insert(name.to_owned(), place);
        place
    }

    fn value_type(&mut self, kind: &str, unit: &str) -> ValueType {
        ValueType { kind: self.of(kind), unit: self.of(unit) }
    }
}

// The messages and fields of pprof's `profile.proto` that etch writes.

#[derive(Clone, PartialEq, Message)]
struct Profile {
    #[prost(message, repeated, tag = "1")]
    sample_types: Vec<ValueType>,
    #[prost(message, repeated, tag = "2")]
    samples: Vec<Sample>,
    #[prost(message, repeated, tag = "4")]
    locations: Vec<Location>,
    #[prost(message, repeated, tag = "5")]
    functions: Vec<Function>,
    #[prost(string, repeated, tag = "6")]
    strings: Vec<String>,
    #[prost(int64, tag = "9")]
    time_nanos: i64,
    #[prost(int64, tag = "10")]
    duration_nanos: i64,
    #[prost(message, optional, tag = "11")]
    period_type: Option<ValueType>,
    #[prost(int64, tag = "12")]
    period: i64,
}

#[derive(Clone, Copy, PartialEq, Message)]
struct ValueType {
    #[prost(int64, tag = "1")]
    kind: i64,
    #[prost(int64, tag = "2")]
    unit: i64,
}

#[derive(Clone, PartialEq, Message)]
struct Sample {
    #[prost(uint64, repeated, tag = "1")]
    location_ids: Vec<u64>,
    #[prost(int64, repeated, tag = "2")]
    values: Vec<i64>,
    #[prost(message, repeated, tag = "3")]
    labels: Vec<Label>,
}

#[derive(Clone, Copy, PartialEq, Message)]
struct Label {
    #[prost(int64, tag = "1")]
    key: i64,
    #[prost(int64, tag = "2")]
    text: i64,
}

#[derive(Clone, PartialEq, Message)]
struct Location {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(message, repeated, tag = "4")]
    lines: Vec<Line>,
}

#[derive(Clone, Copy, PartialEq, Message)]
struct Line {
    #[prost(uint64, tag = "1")]
    function_id: u64,
    #[prost(int64, tag = "2")]
    line: i64,
}

#[derive(Clone, Copy, PartialEq, Message)]
struct Function {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(int64, tag = "2")]
    name: i64,
    #[prost(int64, tag = "4")]
    file: i64,
}

#[cfg(test)]
mod tests {
    use std::hint::black_box;
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;

    #[inline(never)]
    fn burns_the_processor(stop: &AtomicBool) {
        let mut n = 0_u64;
        while !stop.load(Ordering::Relaxed) {
            n = black_box(n.wrapping_mul(31) + 7);
        }
    }

    fn name(profile: &Profile, location: u64) -> &str {
        let at = &profile.locations[location as usize - 1].lines[0];
        let function = profile.functions[at.function_id as usize - 1];
        profile.strings[function.name as usize].as_str()
    }

    #[test]
    fn a_busy_function_is_named() {
        let stop = AtomicBool::new(false);
        let in_it = |profile: &Profile| {
            let is_busy = |id: &u64| name(profile, *id).contains("burns_the");
            profile.samples.iter().find(|s| s.location_ids.iter().any(is_busy)).cloned()
        };
        let (profile, sample) = thread::scope(|scope| {
            let busy = thread::Builder::new().name("busy".into());
            busy.spawn_scoped(scope, || burns_the_processor(&stop)).expect("a thread");
            let found = loop {
                // On a loaded machine the busy thread may get no samples in the first second.
                let bytes = cpu(Duration::from_secs(1)).expect("nobody else makes one");
                let profile = Profile::decode(&bytes[..]).expect("a profile");
                if let Some(sample) = in_it(&profile) {
                    break (profile, sample);
                }
            };
            stop.store(true, Ordering::Relaxed);
            found
        });
        assert_eq!(sample.values[1], sample.values[0] * 10_000_000);
        assert_eq!(profile.strings[sample.labels[0].text as usize], "busy");
        assert_eq!(profile.strings[0], "");
    }

    #[test]
    fn requests_are_read_as_go_reads_them() {
        for (query, want) in [
            (None, 30),
            (Some("seconds=5"), 5),
            (Some("debug=1&seconds=7"), 7),
            (Some("seconds=0"), 30),
            (Some("seconds=x"), 30),
            (Some("seconds=99999"), 600),
        ] {
            assert_eq!(time(query), Duration::from_secs(want), "{query:?}");
        }
        assert_eq!(answer("/debug/pprof/", None).status, 200);
        assert_eq!(answer("/debug/pprof/cmdline", None).status, 200);
        assert_eq!(answer("/debug/pprof/heap", None).body, b"Unknown profile\n");
    }
}
