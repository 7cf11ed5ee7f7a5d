//! Output that arises outside of a turn, or in code that has no [`Output`] at hand.

use etch_api::Error;
use etch_state::Reply;

use crate::output::{Note, Output};
use crate::replica;

/// Collects output until a turn moves it to its [`Output`].
pub(crate) struct Outbox<T> {
    errors: Vec<(T, Error)>,
    replies: Vec<(T, Reply)>,
    notes: Vec<Note>,
    link_messages: Vec<(u64, replica::Message)>,
}

impl<T> Outbox<T> {
    pub fn new() -> Self {
        Self {
            errors: Vec::new(),
            replies: Vec::new(),
            notes: Vec::new(),
            link_messages: Vec::new(),
        }
    }

    /// Ends a call with an error.
    pub fn fail(&mut self, caller: T, error: Error) {
        self.errors.push((caller, error));
    }

    /// Ends a call with a reply.
    pub fn reply(&mut self, caller: T, reply: Reply) {
        self.replies.push((caller, reply));
    }

    /// Adds an event for the operator's log.
    pub fn note(&mut self, note: Note) {
        self.notes.push(note);
    }

    /// Queues a message for the replication connection numbered `link`, which leads to a read
    /// replica or to this replica's source.
    pub fn send_on_link(&mut self, link: u64, message: replica::Message) {
        self.link_messages.push((link, message));
    }

    pub fn flush_responses(&mut self, out: &mut Output<T>) {
        out.replies.extend(self.errors.drain(..).map(|(caller, error)| (caller, Err(error))));
        out.replies.extend(self.replies.drain(..).map(|(caller, reply)| (caller, Ok(reply))));
    }

    pub fn flush_notes(&mut self, out: &mut Output<T>) {
        out.notes.append(&mut self.notes);
    }

    pub fn flush_links(&mut self, out: &mut Output<T>) {
        out.links.append(&mut self.link_messages);
    }
}
