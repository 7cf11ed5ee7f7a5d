//! Entry points for the fuzz targets. They read bytes in memory instead of files.

use crate::doctor::settings::Settings;
pub use crate::v2::read_keys;
use crate::v2::store::Store;
use crate::v2::{log, request};

/// Finds the settings in a file as `doctor` does, and reads each value as every type.
pub fn settings(file: &[u8]) -> anyhow::Result<()> {
    let settings = Settings::parse_with("file", file, &[])?;
    for setting in &settings.list {
        let _ = (setting.is_on(), settings.number(&setting.name), settings.size(&setting.name));
    }
    Ok(())
}

/// Loads a v2 store from a snapshot, and applies a segment of its log. Returns the number of entries.
pub fn replay_v2(snapshot: &[u8], segment: &[u8]) -> anyhow::Result<usize> {
    let mut store = Store::from_snapshot(snapshot)?;
    let entries = log::entries_in(segment)?;
    for entry in &entries {
        let _ = (request::describe(entry.data()), request::old(entry.data()));
        request::apply(&mut store, entry)?;
    }
    Ok(entries.len())
}
