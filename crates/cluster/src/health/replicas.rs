//! Health checks of the read replicas that the members report.
//!
//! The cluster does not depend on replicas, so a replica never makes it unhealthy. Replicas without
//! a source are not judged, because a member may not know of them.

use super::shortages::MAKE_ROOM;
use super::{Judgment, Level, Replica, View};
use crate::Survey;

/// The lag above which reads on a replica time out.
pub(super) const LAG_MAX_MS: u64 = 5000;

impl Survey {
    /// Returns the read replicas, sorted by name and without duplicates. A replica that has changed
    /// its source may be reported by both sources for a while.
    pub fn replicas(&self) -> Vec<Replica> {
        distinct(self.checks().flat_map(|checks| &checks.replicas))
    }

    /// Returns the read replicas that have data and are looking for a source, sorted by name and
    /// without duplicates.
    pub fn searching_replicas(&self) -> Vec<Replica> {
        distinct(self.checks().flat_map(|checks| &checks.searching_replicas))
    }
}

fn distinct<'a>(replicas: impl Iterator<Item = &'a Replica>) -> Vec<Replica> {
    let mut all: Vec<Replica> = replicas.cloned().collect();
    all.sort_by(|a, b| (&a.name, a.id, a.lag_ms).cmp(&(&b.name, b.id, b.lag_ms)));
    all.dedup_by_key(|replica| replica.id);
    all
}

pub(super) fn judge(view: &View<'_>, out: &mut Judgment) {
    for replica in view.survey.replicas() {
        let Replica { name, revision, lag_ms, failed_copies, kept_files, resources, .. } = replica;
        if let Some(volume) = resources.nearly_full() {
            let text = format!("On the replica {name}, {}.", volume.describe());
            out.add(Level::Warning, text).advise(MAKE_ROOM);
        }
        if !kept_files.is_empty() {
            let files = kept_files.join(" and ");
            out.add(Level::Warning, format!("The replica {name} keeps earlier data in {files}."))
                .advise(
                    "The data may have writes that a restore or recovery has lost. When you no longer need the \
                     data, move or delete it.",
                );
        }
        if let Some(failed) = failed_copies {
            let text = format!("The replica {name} copies the database again; {failed}.");
            out.add(Level::Warning, text);
        } else if revision == 0 {
            out.add(Level::Note, format!("The replica {name} copies the database."));
        } else if let Some((text, advice)) = resources.describe_load(false) {
            out.add(Level::Warning, format!("The replica {name} {text}.")).advise(advice);
        } else if lag_ms > LAG_MAX_MS {
            out.add(Level::Warning, format!("The replica {name} is {} s behind.", lag_ms / 1000))
                .advise("Check its process, its disk, and the link to its source.");
        }
    }
}
