//! Cases that the random simulation does not generate, or for which its checker is too lenient.

use super::super::KEEP_ALIVE_TICKS;
use super::*;

fn watch_from_now(world: &mut World, token: &'static str) -> Id {
    let id = world.engine.open(Caller { token: Some(token.into()), requires_leader: false });
    let create = pb::WatchCreateRequest { key: "quiet".into(), ..<_>::default() };
    world.engine.request(id, RequestUnion::CreateRequest(create), 0);
    id
}

/// Returns a simulation in which two clients have watched about 20 writes, and the proxy has just
/// connected to another member.
fn reconnected() -> World {
    let mut world = World::new(1);
    watch_from_now(&mut world, "good");
    watch_from_now(&mut world, "other");
    (0..20).for_each(|_| world.write());
    world.settle();
    world.change_member();
    world
}

#[test]
fn streams_end_if_the_next_member_stays_behind() {
    let mut world = reconnected();
    world.cluster.model = Model::new(0);
    world.settle();
    assert_eq!(world.engine.counts().watchers, 0);
}

#[test]
fn quiet_watchers_resume_after_a_compaction() {
    let mut world = reconnected();
    let request =
        pb::CompactionRequest { revision: world.cluster.model.revision(), physical: false };
    world.apply(RequestKind::Compaction, &request.encode_to_vec(), &Request::Compact(request));
    world.settle();
    assert_eq!(world.engine.counts().watchers, 2);
}

#[test]
fn progress_that_has_overtaken_a_creation_does_not_cover_its_events() {
    let World { mut engine, .. } = reconnected();
    let (&feed, source) = engine.feeds.first_key_value().expect("a feed");
    let (stream, watch_id) = source.source.expect("a source");
    let before = engine.position(feed);
    let header = Some(pb::ResponseHeader { revision: before + 5, ..engine.head });
    let progress = WatchResponse { header, watch_id: -1, ..<_>::default() };
    engine.receive(stream, progress.clone());
    engine.receive(stream, WatchResponse { watch_id, created: true, ..progress.clone() });
    assert_eq!(engine.position(feed), before);
    engine.receive(stream, progress);
    assert_eq!(engine.position(feed), before + 6);
}

#[test]
fn a_watcher_from_now_begins_where_its_feed_does() {
    let mut world = World::new(1);
    let id = watch_from_now(&mut world, "good");
    world.run(true);
    (0..5).for_each(|_| world.write());
    world.settle();
    let Poll::Ready(Ok(created)) = world.engine.poll_take(id, Waker::noop()) else {
        panic!("created")
    };
    assert_eq!(created[0].batch.revision, world.cluster.applied);
}

#[test]
fn a_token_for_which_the_member_is_silent_ends_only_its_own_clients() {
    let mut world = reconnected();
    let commands = take(&mut world.engine.commands);
    let mut silent = Vec::new();
    for command in commands {
        match &command {
            Command::Open(id, caller) if caller.token == Some("other".into()) => silent.push(*id),
            Command::Send(id, _) if silent.contains(id) => continue,
            _ => {}
        }
        world.engine.commands.push(command);
    }
    world.settle();
    assert_eq!(world.engine.counts().watchers, 1);
    assert!(world.engine.feeds.values().all(|feed| feed.is_confirmed));
}

/// Opens a client that watches a key of its own, so that it has a stream of shared watches.
fn watch_own_key(world: &mut World, token: Option<Bytes>, key: String) {
    let id = world.engine.open(Caller { token, requires_leader: false });
    let create = pb::WatchCreateRequest { key: key.into(), ..<_>::default() };
    world.engine.request(id, RequestUnion::CreateRequest(create), 0);
}

/// Runs the world for some ticks, and returns the number of requests on each stream.
fn count_requests(world: &mut World, ticks: u64) -> BTreeMap<Id, usize> {
    let mut counts = BTreeMap::new();
    for _ in 0..ticks {
        world.engine.tick();
        for command in &world.engine.commands {
            if let Command::Send(id, _) = command {
                *counts.entry(*id).or_default() += 1;
            }
        }
        world.run(true);
    }
    counts
}

#[test]
fn idle_streams_are_kept_alive_and_not_polled() {
    let mut world = World::new(1);
    watch_own_key(&mut world, None, "anonymous".into());
    (0..99).for_each(|n| watch_own_key(&mut world, Some(n.to_string().into()), n.to_string()));
    world.settle();
    let counts = count_requests(&mut world, KEEP_ALIVE_TICKS);
    assert_eq!(counts.len(), 200, "each stream has a request");
    assert!(counts.values().sum::<usize>() <= 220, "{counts:?}");

    (0..5).for_each(|_| world.write());
    world.cluster.applied = world.cluster.model.revision();
    count_requests(&mut world, 60);
    let next = world.cluster.applied + 1;
    assert!(world.engine.feeds.keys().all(|feed| world.engine.position(*feed) == next));
}

#[test]
fn no_stream_carries_more_requests_than_nginx_allows() {
    let mut world = World::new(1);
    (0..30).for_each(|n| watch_own_key(&mut world, None, format!("{n:060000}")));
    world.settle();
    world.change_member();
    world.settle();
    assert_eq!(world.engine.counts().watches, 30);
    for stream in world.streams.values() {
        assert!(
            stream.watches.values().map(|(create, _)| create.key.len()).sum::<usize>() < 1 << 20
        );
    }
}
