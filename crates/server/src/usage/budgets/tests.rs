//! Which requests budgets accept, and what a budget keeps when the file changes.

use std::fs;

use super::*;

pub struct Scene {
    pub budgets: Budgets,
    pub cached: RefCell<CachedBudgets>,
    path: tempfile::TempPath,
}

impl Scene {
    pub fn new(text: &str) -> Scene {
        let path = tempfile::NamedTempFile::new().expect("a file").into_temp_path();
        fs::write(&path, text).expect("written");
        let budgets = Budgets::open(path.to_str().expect("UTF-8"), &Logger::discard());
        assert_eq!(budgets.is_file_invalid(), Some(false));
        Scene { budgets, cached: RefCell::default(), path }
    }

    pub fn rewrite(&self, text: &str) {
        fs::write(&self.path, text).expect("written");
        assert!(self.budgets.reload());
    }

    fn ask(&self, method: Method, user: &str, key: &'static str) -> Result<(), String> {
        self.ask_with(true, method, user, key)
    }

    fn ask_with(
        &self,
        is_permitted: bool,
        method: Method,
        user: &str,
        key: &'static str,
    ) -> Result<(), String> {
        let subject = Subject { adds: Adds::Put(key.into(), 300), ..about(key) };
        self.begin(is_permitted, method, user, &subject).map(drop)
    }

    /// Admits a request and returns its reservations. Its deadline leaves no time to wait.
    fn begin(
        &self,
        is_permitted: bool,
        method: Method,
        user: &str,
        subject: &Subject,
    ) -> Result<Vec<SpaceReservation>, String> {
        let who = ClientIdentity { user: Some(user), ..ClientIdentity::default() };
        let request_info =
            RequestInfo { method, who, subject, is_permitted, received: 10, at: Instant::now() };
        let stored = mvcc::Usage { bytes: 1000, live_bytes: 100, ..<_>::default() };
        match self.budgets.admit(&self.cached, &request_info, Some(request_info.at), |_| stored) {
            Ok(Admission::Now(adding)) => Ok(adding),
            Ok(Admission::Later(_)) => panic!("it waits"),
            Err(status) => Err(status.message.into_owned()),
        }
    }

    fn watch(&self, key: &'static str) -> Result<Vec<Permit>, Status> {
        let method = Method::Watch;
        let who = ClientIdentity::default();
        let subject = &about(key);
        let at = Instant::now();
        let request_info =
            RequestInfo { method, who, subject, is_permitted: true, received: 0, at };
        self.budgets.permits(&self.cached, PermitKind::Watchers, &request_info)
    }
}

fn about(key: &'static str) -> Subject {
    Subject { keys: Some(KeyRange::Single(key.into())), ..Subject::default() }
}

#[test]
fn a_refusal_names_the_budget_and_other_clients_pass() {
    let scene = Scene::new("limits: [{user: ann, requests-per-second: 2}]");
    let refused = Err("etcdserver: the limit \"user ann\" allows 2 requests a second".to_owned());
    let asked = [(); 3].map(|()| scene.ask(Method::Put, "ann", "a"));
    assert_eq!(asked, [Ok(()), Ok(()), refused.clone()]);
    assert_eq!(scene.ask(Method::Put, "bob", "a"), Ok(()));
    for method in [Method::Compact, Method::LeaseKeepAlive, Method::LeaseRevoke] {
        assert_eq!(scene.ask(method, "ann", "a"), Ok(()), "{method:?} always passes");
    }
    assert_eq!(scene.ask(Method::Txn, "ann", "compact_rev_key"), Ok(()));
    for key in ["health", "/registry/health"] {
        assert_eq!(scene.ask(Method::Range, "ann", key), Ok(()), "{key} is a probe");
        assert_eq!(scene.ask(Method::Put, "ann", key), refused);
    }
    assert_eq!(scene.ask(Method::Range, "ann", "unhealth"), refused);
    assert_eq!(scene.ask(Method::Txn, "ann", "a"), refused);
    let counts = Counts { name: "user ann".to_owned(), refused: 5, delayed: 0 };
    assert_eq!(scene.budgets.counts(false), [counts]);
}

#[test]
fn requests_without_permission_are_not_charged_to_shared_budgets() {
    let text = "limits: [{prefix: a/, requests-per-second: 2}, \
                {user: eve, requests-per-second: 3}]";
    let scene = Scene::new(text);
    let asked = [(); 4].map(|()| scene.ask_with(false, Method::Range, "eve", "a/1").is_ok());
    assert_eq!(asked, [true, true, true, false]);
    let asked = [(); 3].map(|()| scene.ask(Method::Range, "ann", "a/1").is_ok());
    assert_eq!(asked, [true, true, false]);
}

#[test]
fn a_prefix_that_is_full_takes_no_more() {
    let text = "limits: [{prefix: a/, stored-bytes: 1300}, {prefix: b/, stored-bytes: 1299}]";
    let scene = Scene::new(text);
    assert_eq!(scene.ask(Method::Put, "ann", "a/1"), Ok(()));
    let why = "etcdserver: the limit \"prefix b/\" allows 1299 bytes in the database; the live keys take 100 \
               bytes, and their history takes 900 bytes until it is compacted";
    assert_eq!(scene.ask(Method::Put, "ann", "b/1"), Err(why.to_owned()));
}

#[test]
fn a_transaction_counts_where_it_puts_something() {
    let scene = Scene::new("limits: [{prefix: full/, stored-bytes: 1000}]");
    let txn = |key: &'static str| Subject {
        others: vec![KeyRange::Single("full/1".into())],
        adds: Adds::Either(vec![Adds::Put(key.into(), 300)], Vec::new()),
        ..about(key)
    };
    let ask = |key| scene.begin(true, Method::Txn, "ann", &txn(key)).map(drop);
    assert_eq!(ask("elsewhere/1"), Ok(()));
    assert!(ask("full/2").is_err_and(|why| why.contains("allows 1000 bytes")));
}

#[test]
fn concurrent_writes_share_the_space() {
    let scene = Scene::new("limits: [{prefix: a/, stored-bytes: 1700}]");
    let put = Subject { adds: Adds::Put("a/1".into(), 300), ..about("a/1") };
    let begin = || scene.begin(true, Method::Put, "ann", &put);
    let under_way = [begin(), begin()];
    assert!(under_way.iter().all(Result::is_ok));
    assert!(begin().is_err(), "1600 bytes are spoken for");
    drop(under_way);
    assert!(begin().is_ok());
}

#[test]
fn a_large_response_limits_the_next_request() {
    let scene = Scene::new("limits: [{prefix: a/, bytes-per-second: 1MB}]");
    assert_eq!(scene.ask(Method::Range, "ann", "a/1"), Ok(()));
    scene.budgets.charge(
        &scene.cached,
        &EndedRequest { sent: 2_000_000, ..EndedRequest::range(&about("a/1")) },
    );
    assert!(scene.ask(Method::Range, "bob", "a/2").is_err_and(|why| why.contains("a/")));
    assert_eq!(scene.ask(Method::Range, "ann", "b"), Ok(()));
}

#[test]
fn a_higher_rate_counts_at_once() {
    let scene = Scene::new("limits: [{user: ann, bytes-per-second: 1}]");
    assert_eq!(scene.ask(Method::Put, "ann", "a"), Ok(()));
    assert!(scene.ask(Method::Put, "ann", "a").is_err());
    scene.rewrite("limits: [{user: ann, bytes-per-second: 1, watchers: 1}]");
    assert!(scene.ask(Method::Put, "ann", "a").is_err(), "the rate is the same");
    scene.rewrite("limits: [{user: ann, bytes-per-second: 1MB}]");
    assert_eq!(scene.ask(Method::Put, "ann", "a"), Ok(()));
}

#[test]
fn places_come_free_and_outlast_a_change_of_the_file() {
    let scene = Scene::new("limits: [{prefix: a, watchers: 2}]");
    let permits = [scene.watch("a1"), scene.watch("a2")].map(|permit| permit.expect("room"));
    assert!(scene.watch("a3").is_err());
    assert!(scene.watch("b").is_ok_and(|permits| permits.is_empty()));
    assert!(!scene.budgets.reload(), "nothing has changed");
    fs::write(&scene.path, "limits: [{prefix: a, watchers: 3}]").expect("written");
    assert!(scene.budgets.reload());
    let third = scene.watch("a3").expect("there is one more");
    assert!(scene.watch("a4").is_err(), "those from before count");
    drop((permits, third));
    assert!(scene.watch("a4").is_ok());
    fs::write(&scene.path, "limits: [{prefix: a, watcher: 3}]").expect("written");
    assert!(!scene.budgets.reload());
    assert_eq!(scene.budgets.is_file_invalid(), Some(true));
    let three = [(); 3].map(|()| scene.watch("a").expect("the limit stays"));
    assert!(scene.watch("a").is_err());
    drop(three);
}

#[test]
fn a_range_counts_where_it_meets_a_prefix() {
    let range = |key: &'static str, end: &'static str| KeyRange::new(key.into(), end.into());
    let scene = Scene::new("limits: [{prefix: b/, large-ranges: 0}]");
    for (asked, meets) in [
        (range("b/1", ""), true),
        (range("b", ""), false),
        (range("a", "c"), true),
        (range("\0", "\0"), true),
        (range("b/5", "b/6"), true),
        (range("a", "b/"), false),
        (range("b0", "\0"), false),
        (range("b/9", "\0"), true),
    ] {
        let subject = Subject { keys: Some(asked), ..about("") };
        let mut cached = CachedBudgets::default();
        scene.budgets.find(&mut cached, &ClientIdentity::default(), &subject, true);
        assert_eq!(cached.found().count(), usize::from(meets), "{subject:?}");
    }
}

#[test]
fn the_default_name_of_a_limit_can_be_kept_out_of_its_counts() {
    let scene = Scene::new("limits: [{name: a, watchers: 1}, {prefix: secret/, watchers: 1}]");
    let names = |is_confidential| -> Vec<String> {
        scene.budgets.counts(is_confidential).into_iter().map(|counts| counts.name).collect()
    };
    assert_eq!(names(true), ["a", "#2"]);
    assert_eq!(names(false), ["a", "prefix secret/"]);
}
