//! The read replicas that the members report. The cluster does not depend on one, so none makes it unhealthy. Not here:
//! replicas without a source, of which no member knows.

use super::{Judgment, Level, Replica, View};
use crate::Survey;

/// A replica that is further behind lets reads time out.
const LAG_MAX_MS: u64 = 5000;

impl Survey {
    /// The replicas by name. One that has changed its source may be reported twice for a while.
    pub fn replicas(&self) -> Vec<Replica> {
        let mut all: Vec<Replica> = self.checks().flat_map(|c| &c.replicas).cloned().collect();
        all.sort_by(|a, b| (&a.name, a.id, a.lag_ms).cmp(&(&b.name, b.id, b.lag_ms)));
        all.dedup_by_key(|replica| replica.id);
        all
    }
}

pub(super) fn judge(view: &View<'_>, out: &mut Judgment) {
    for Replica { name, revision, lag_ms, .. } in view.survey.replicas() {
        if revision == 0 {
            out.add(Level::Note, format!("The replica {name} copies the database."));
        } else if lag_ms > LAG_MAX_MS {
            out.add(Level::Warning, format!("The replica {name} is {} s behind.", lag_ms / 1000))
                .advise("Check its process, its disk, and the link to its source.");
        }
    }
}
