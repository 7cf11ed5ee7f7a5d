//! The apply thread: runs the node's jobs, however long they take. Not here: what they do and in which order
//! (`etch_node`), quick jobs (`node_driver`).

use std::sync::mpsc::Receiver;
use std::time::Instant;

use etch_node::Job;

use super::node_driver::SharedDriver;
use crate::inbox::Command;

/// Runs until the node is gone.
pub fn run(jobs: Receiver<Job>, driver: &SharedDriver) {
    for job in jobs {
        let began = Instant::now();
        let done = Box::new(job.run());
        driver.report(Command::JobDone(done, began.elapsed()));
    }
}
