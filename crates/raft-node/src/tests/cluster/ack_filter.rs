//! A follower's acknowledgements of appends.

use super::*;

impl Cluster {
    /// Delivers a message to the second member, and returns the number of its acknowledgements.
    fn answers_of_second(&mut self, message: &Message) -> usize {
        self.members[1].node.step(message.clone()).expect("a valid message");
        self.turn(1);
        self.take(MessageType::MsgAppResp).len()
    }
}

#[test]
fn the_commit_index_alone_is_not_answered() {
    let mut cluster = Cluster::new();
    let second = cluster.id(1);
    cluster.members[0].put("key", 1);
    cluster.turn(0);
    let appends = cluster.take(MessageType::MsgApp);
    let append = appends.iter().find(|m| m.to() == second).expect("an entry for each");
    cluster.members[1].node.step(append.clone()).expect("a valid message");
    cluster.turn(1);
    for answer in cluster.take(MessageType::MsgAppResp) {
        cluster.members[0].node.step(answer).expect("a valid message");
    }
    cluster.turn(0);
    let appends = cluster.take(MessageType::MsgApp);
    let only_commit = appends.iter().find(|m| m.to() == second).expect("it is committed");
    assert!(only_commit.entries.is_empty());

    let revision = cluster.members[1].revision();
    assert_eq!(cluster.answers_of_second(only_commit), 0, "the leader knows it");
    assert_eq!(cluster.members[1].revision(), revision + 1, "it is applied");
    assert_eq!(cluster.answers_of_second(append), 1, "the first answer was lost");
    // An etcd leader may wait for an acknowledgement before it sends more.
    cluster.members[1].now_ms += cluster.members[1].node.config.heartbeat_ms;
    assert_eq!(cluster.answers_of_second(only_commit), 1, "it may have been lost");
    assert_eq!(cluster.answers_of_second(only_commit), 0);
}
