//! Alarms: which member has run out of space or has damaged data. They are replicated, so that all
//! members refuse the same requests.

use std::collections::BTreeMap;

use bytes::Bytes;
use etch_api::pb::etcdserverpb::{AlarmMember, AlarmType};
use etch_disk::backend::{Batch, Bucket, Snapshot};
use prost::Message;

use crate::auth::Who;

/// The user name in the entry with which a member raises NOSPACE at its quota. That entry has the
/// auth revision 0, which no real user has. etcd ignores the user of an alarm.
pub const QUOTA_USER: &str = "quota";

/// The value in the row of an alarm that only the quota has raised. Other rows have an empty value.
/// etcd reads only the keys.
const BY_QUOTA: &[u8] = b"quota";

/// The cause of an alarm: the storage quota, or anything else.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// A member of etch has reached its quota.
    Quota,
    /// A client, or an unknown source such as a member of etcd.
    Other,
}

impl Origin {
    /// The origin of an alarm that this caller raises.
    pub(crate) fn of(who: Who<'_>) -> Self {
        if who.username == QUOTA_USER.as_bytes() && who.revision == 0 {
            Self::Quota
        } else {
            Self::Other
        }
    }
}

/// The active alarms.
#[derive(Clone, Debug, Default)]
pub struct Alarms {
    /// The origin of each active alarm, keyed by alarm type and member ID. Alarms are listed in this order.
    up: BTreeMap<(i32, u64), Origin>,
}

impl Alarms {
    /// Reads the alarms from the committed file.
    pub fn load(snapshot: &Snapshot) -> std::io::Result<Self> {
        let mut alarms = Self::default();
        let mut rows = snapshot.cursor(Bucket::Alarm)?;
        while let Some((key, value)) = rows.next()? {
            let row = AlarmMember::decode(key).map_err(|e| {
                std::io::Error::new(std::io::ErrorKind::InvalidData, format!("an alarm's row: {e}"))
            })?;
            let origin = if value == BY_QUOTA { Origin::Quota } else { Origin::Other };
            alarms.up.insert((row.alarm, row.member_id), origin);
        }
        Ok(alarms)
    }

    /// Whether this alarm is active for any member.
    pub fn is_up(&self, kind: AlarmType) -> bool {
        self.up.range((kind as i32, 0)..=(kind as i32, u64::MAX)).next().is_some()
    }

    /// The alarms of a kind; of every kind for `NONE`.
    pub fn list(&self, kind: impl Into<i32>) -> Vec<AlarmMember> {
        let kind = kind.into();
        let wanted = |alarm: i32| kind == i32::from(AlarmType::None) || alarm == kind;
        self.up
            .keys()
            .filter(|(alarm, _)| wanted(*alarm))
            .map(|&(alarm, member_id)| AlarmMember { member_id, alarm })
            .collect()
    }

    /// The origin of a member's alarm, if the alarm is active.
    pub fn origin(&self, member_id: u64, kind: AlarmType) -> Option<Origin> {
        self.up.get(&(kind.into(), member_id)).copied()
    }

    /// Raises an alarm, and returns it even if it was already active. An active alarm with the origin `Other` keeps
    /// that origin, even if the quota raises the alarm again.
    pub(crate) fn activate(
        &mut self,
        member_id: u64,
        kind: impl Into<i32>,
        origin: Origin,
        batch: &mut Batch,
    ) -> AlarmMember {
        let row = AlarmMember { member_id, alarm: kind.into() };
        if self.up.get(&(row.alarm, member_id)) != Some(&Origin::Other) {
            self.up.insert((row.alarm, member_id), origin);
            let value = if origin == Origin::Quota { BY_QUOTA } else { b"" };
            batch.put(Bucket::Alarm, Bytes::from(row.encode_to_vec()), Bytes::from_static(value));
        }
        row
    }

    /// Clears an alarm. `None` if it was not active.
    pub(crate) fn deactivate(
        &mut self,
        member_id: u64,
        kind: impl Into<i32>,
        batch: &mut Batch,
    ) -> Option<AlarmMember> {
        let row = AlarmMember { member_id, alarm: kind.into() };
        self.up.remove(&(row.alarm, member_id)).map(|_| {
            batch.delete(Bucket::Alarm, Bytes::from(row.encode_to_vec()));
            row
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_alarm_is_up_until_its_own_member_takes_it_down() {
        let mut alarms = Alarms::default();
        let mut batch = Batch::default();
        // A client's alarm stays a client's, in whichever order the two are raised.
        for (origin, stored) in [
            (Origin::Quota, Origin::Quota),
            (Origin::Other, Origin::Other),
            (Origin::Quota, Origin::Other),
        ] {
            alarms.activate(7, AlarmType::Nospace, origin, &mut batch);
            assert_eq!(alarms.origin(7, AlarmType::Nospace), Some(stored));
        }
        assert_eq!(alarms.list(AlarmType::None).len(), 1);
        assert!(alarms.is_up(AlarmType::Nospace) && !alarms.is_up(AlarmType::Corrupt));
        assert_eq!(alarms.deactivate(8, AlarmType::Nospace, &mut batch), None);
        assert!(alarms.deactivate(7, AlarmType::Nospace, &mut batch).is_some());
        assert!(!alarms.is_up(AlarmType::Nospace));
        // An alarm of an unknown type is stored too.
        alarms.activate(7, 5, Origin::Other, &mut batch);
        assert_eq!(alarms.list(5), [AlarmMember { member_id: 7, alarm: 5 }]);
    }
}
