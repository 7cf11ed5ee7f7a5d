//! Multi-version keys: the index in memory, values that are not committed yet, and the store that
//! combines them with the B+tree.

mod browse;
mod compact;
mod damage;
mod dropped;
mod event;
pub mod file_scan;
mod hash;
mod history;
mod holds;
pub mod index;
mod index_lock;
mod load;
mod pace;
mod previous;
mod read;
mod reply;
mod revision;
mod row_hashes;
pub mod salvage;
mod search;
mod select;
mod stats;
mod store;
mod stream;
mod tail;
#[cfg(test)]
pub(crate) mod testing;
#[cfg(test)]
mod tests;
mod tree;
mod usage;
mod value;
mod write;

pub use browse::Matches;
pub use compact::Step;
pub use damage::{DAMAGED, read_status};
pub use etch_disk::backend::Paging;
pub use event::{Event, EventFilter, EventKind};
pub use hash::HashKv;
pub use history::{Budget, History};
pub use index::{Group, Usage};
pub use read::{IsCanceled, ReadError};
pub use reply::RangeReply;
pub use revision::Revision;
pub use search::{Search, Searched};
pub use select::{has_revision_filters, is_default_order};
pub use stats::{Counter, Stats};
pub use store::{Store, commit};
pub use stream::{Chunk, RangeChunks};
pub use usage::{Largest, Order};
pub use value::KeyValue;
pub use write::{LeaseHook, Pending, WriteBatch, Writer};

pub(crate) use load::{Content, Replaced, Rows, schedule_compaction, stored_revision};
pub(crate) use previous::PreviousValues;
pub(crate) use read::{Pinned, Reading, View, resolve};
pub(crate) use select::{Query, Selection, select};
pub(crate) use store::WALK;
pub(crate) use value::CHUNK as ARENA_CHUNK;
