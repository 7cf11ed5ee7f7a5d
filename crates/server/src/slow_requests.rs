//! The newest slow requests, for the console.

use std::collections::VecDeque;

use parking_lot::Mutex;
use serde::Serialize;

const MAX_RECENT: usize = 20;

/// A slow request. Its text has keys, but no values.
#[derive(Clone, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct SlowRequest {
    /// Milliseconds since 1970.
    pub at: u64,
    pub took_ms: u128,
    pub method: &'static str,
    pub client: String,
    pub content: String,
}

/// The newest slow requests.
#[derive(Default)]
pub struct RecentSlowRequests(Mutex<VecDeque<SlowRequest>>);

impl RecentSlowRequests {
    /// Returns the recorded slow requests, newest first.
    pub fn list(&self) -> Vec<SlowRequest> {
        self.0.lock().iter().cloned().collect()
    }

    /// Records a slow request, and drops the oldest if the list is full.
    pub fn add(&self, request: SlowRequest) {
        let mut requests = self.0.lock();
        requests.push_front(request);
        requests.truncate(MAX_RECENT);
    }
}
