//! `--bootstrap-defrag-threshold-megabytes`: shrinks the database before the member starts, if that frees at least so
//! much. Not here: how it is shrunk.

use std::io;
use std::time::Instant;

use etch_disk::backend::Backend;
use etch_host::log_info;
use etch_host::logging::Logger;

use crate::services::maintenance::shrink_all;

/// Looks, and does it or says why not; 0 does neither.
pub fn run(backend: &dyn Backend, megabytes: u64, log: &Logger) -> io::Result<()> {
    let threshold = megabytes.saturating_mul(1 << 20);
    let (size, used) = (backend.size(), backend.size_in_use());
    if megabytes == 0 {
        return Ok(());
    }
    if size.saturating_sub(used) < threshold {
        log_info!(
            log,
            "Skipping defragmentation",
            "current-db-size-bytes" => size,
            "current-db-size" => human(size),
            "current-db-size-in-use-bytes" => used,
            "current-db-size-in-use" => human(used),
            "bootstrap-defrag-threshold-bytes" => threshold,
            "bootstrap-defrag-threshold" => human(threshold),
        );
        return Ok(());
    }
    let began = Instant::now();
    log_info!(
        log,
        "defragmenting",
        "current-db-size-bytes" => size,
        "current-db-size" => human(size),
        "current-db-size-in-use-bytes" => used,
        "current-db-size-in-use" => human(used),
    );
    shrink_all(backend)?;
    log_info!(
        log,
        "finished defragmenting directory",
        "current-db-size-bytes" => backend.size(),
        "current-db-size" => human(backend.size()),
        "took" => began.elapsed(),
    );
    Ok(())
}

/// A size as etcd's log has it: `16 kB`, `1.5 MB`.
fn human(bytes: u64) -> String {
    const UNITS: [&str; 6] = ["kB", "MB", "GB", "TB", "PB", "EB"];
    if bytes < 1000 {
        return format!("{bytes} B");
    }
    let (mut size, mut unit) = (bytes as f64 / 1000.0, 0);
    while size >= 1000.0 {
        (size, unit) = (size / 1000.0, unit + 1);
    }
    let size = (size * 10.0).round() / 10.0;
    if size < 10.0 {
        format!("{size:.1} {}", UNITS[unit])
    } else {
        format!("{size:.0} {}", UNITS[unit])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_told_as_in_etcds_log() {
        for (bytes, text) in [
            (7, "7 B"),
            (16_384, "16 kB"),
            (1_500_000, "1.5 MB"),
            (10_485_760, "10 MB"),
            (u64::MAX, "18 EB"),
        ] {
            assert_eq!(human(bytes), text);
        }
    }
}
