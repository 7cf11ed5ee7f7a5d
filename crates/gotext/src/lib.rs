//! Text as Go's libraries read and print it, with their error messages: durations, numbers, sizes, quoted strings, CSV.
//! Scripts match these texts in etcd's flags, logs and output. The crate also escapes users' text for terminals and shells.

#![forbid(unsafe_code)]

mod csv;
mod duration;
mod number;
mod os_error;
mod printable;
mod quote;
mod size;
mod terminal;

pub use csv::{CsvError, csv};
pub use duration::{
    DurationError, duration, duration_ns, parse_duration, parse_duration_with_days,
};
pub use number::{Float, ParseError, parse_bool, parse_int, parse_uint, parse_uint32};
pub use os_error::{io_error, os_error_text};
pub use quote::{hex_escape, json_string, quote, quote_list};
pub use size::{parse_bytes, parse_size, size};
pub use terminal::{
    escape_controls, escape_controls_in_json, escape_controls_in_key, escape_controls_in_lines,
    is_control, shell_word,
};
