//! Short values in text: Go's durations, numbers, sizes and CSV, versions, and moments of the archive.

use etch_archive::Moment;
use etch_gotext as go;
use etch_state::version::Version;

use crate::Target;

/// Every parser gets the whole input.
pub const TARGET: Target = Target { name: "text", run, seeds, memory: 1 << 20 };

const NOW_MS: u64 = 1_800_000_000_000;

fn run(input: &[u8]) {
    let text = &*String::from_utf8_lossy(input);
    for nanos in
        [go::parse_duration(text), go::parse_duration_with_days(text)].into_iter().flatten()
    {
        assert_eq!(go::parse_duration(&go::duration_ns(nanos)), Ok(nanos));
    }
    assert_eq!(go::parse_int(text, 10).ok(), text.parse::<i64>().ok());
    for base in [0, 16] {
        let _ =
            (go::parse_int(text, base), go::parse_uint(text, base), go::parse_uint32(text, base));
    }
    let _ = (go::parse_bool(text), go::parse_size(text).map(go::size), go::csv(text));
    if let Ok(version) = text.parse::<Version>() {
        assert_eq!(version.to_string().parse(), Ok(version));
    }
    if let Ok(Moment::Time(ms)) = Moment::parse(text, NOW_MS) {
        assert!(ms <= NOW_MS, "a moment is in the future");
    }
}

fn seeds() -> Vec<Vec<u8>> {
    [
        "1h2m3.5s4ms5µs6ns",
        "-2562047h47m16.854775808s",
        "-1.00000000000000000001d",
        "-9223372036854775808",
        "0xffff_ffff_ffff_ffff",
        "+0b1_0",
        "0o17",
        "true",
        "1.5 GiB",
        "18446744073709551615B",
        "16777215.999TiB",
        "a,\"b,\"\"é\"\"\r\n\",\r\n",
        "3.7.0-rc.1+x",
        "rev:12",
        "2026-12-27T10:51:00.5+0200",
    ]
    .map(Vec::from)
    .into()
}
