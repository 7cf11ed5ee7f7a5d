//! Describes a timeline as a copy of the data, so that the tools can compare it with other copies.

use etch_state::copies::{CopyPosition, History};

use crate::{Archive, Error, Range, Timeline};

impl Timeline {
    /// Returns what the timeline's description tells of its history. Every raise of the revision
    /// begins a new timeline, so the last raise precedes the start.
    pub fn history(&self) -> History {
        History {
            cluster: Some(self.cluster),
            raised_to: 0..=self.start.revision,
            members: [self.uploader].into(),
        }
    }
}

impl Archive {
    /// Returns the position at the end of a timeline. Its term is 0 if the timeline has no segment.
    pub fn position(&self, range: &Range) -> Result<CopyPosition, Error> {
        let end = range.end.as_ref().map_err(Error::clone)?;
        let term = match end.segment {
            0 => 0,
            first => {
                let segment = self.read_segment(&range.timeline, first)?;
                segment.entries.last().map_or(0, |entry| entry.term())
            }
        };
        let mut history = range.timeline.history();
        history.members.extend(range.bases.iter().map(|base| base.member).chain([end.uploader]));
        let last = range.last();
        Ok(CopyPosition {
            history,
            term,
            index: last.index,
            applied: last.index,
            revision: last.revision,
        })
    }
}
