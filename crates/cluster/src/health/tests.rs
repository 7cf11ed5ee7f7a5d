//! Tests of the health evaluation. Each test alters the answers of a healthy cluster with the
//! members a, b and c.

use super::*;
use crate::{Entry, Integrity, List, Mode, ProbeResult, Roster, Row, State, Status};

const DAY_MS: u64 = 86_400_000;

fn healthy() -> [Status; 3] {
    let rows = [(1, "a"), (2, "b"), (3, "c")].map(|(id, name)| Row {
        id,
        name: name.into(),
        peer_urls: vec![format!("http://{name}")],
        ..Row::default()
    });
    let entries = rows.iter().map(|r| Entry { name: r.name.clone(), url: r.peer_urls[0].clone() });
    let list = List::new(entries.collect()).unwrap();
    rows.clone().map(|Row { id, name, peer_urls, .. }| Status {
        instance: id,
        name,
        url: peer_urls[0].clone(),
        mode: Mode::AutoJoin,
        state: State::Voter,
        list: list.clone(),
        member: Some(MemberStatus {
            cluster: 7,
            id,
            leader: 1,
            applied: 9 - id,
            members: rows.to_vec(),
            ..MemberStatus::default()
        }),
        checks: Checks {
            repair: Some(RepairTest::default()),
            read_age_ms: Some(0),
            ..Checks::default()
        },
        ..Status::default()
    })
}

fn survey(all: [Status; 3]) -> Survey {
    let list = all[0].list.clone();
    Survey { list, answers: all.map(|s| (s.url.clone(), ProbeResult::Etch(Box::new(s)))).into() }
}

fn with_c(change: impl Fn(&mut Status)) -> Survey {
    let mut all = healthy();
    change(&mut all[2]);
    survey(all)
}

fn with_all(change: impl Fn(&mut Status)) -> Survey {
    let mut all = healthy();
    all.iter_mut().for_each(change);
    survey(all)
}

fn silence(mut survey: Survey, url: &str) -> Survey {
    survey.answers.insert(url.into(), ProbeResult::Silent("timeout".into()));
    survey
}

fn member(status: &mut Status) -> &mut MemberStatus {
    status.member.as_mut().unwrap()
}

fn checks(status: &mut Status) -> &mut Checks {
    &mut status.checks
}

fn vitals(status: &mut Status) -> &mut Vitals {
    checks(status).vitals.get_or_insert_default()
}

fn data(status: &mut Status) -> &mut Integrity {
    member(status).integrity.insert(Integrity { is_on: true, ..Integrity::default() })
}

fn expiring(day: u64) -> Survey {
    with_c(|c| vitals(c).certificate.get_or_insert_default().expires = day * DAY_MS)
}

fn said(survey: &Survey) -> (bool, String) {
    let judgment = judge(survey, &Evidence { now_ms: 100 * DAY_MS, ..Evidence::default() });
    let lines: Vec<_> = judgment.findings.iter().map(|f| format!("{f} {}", f.advice)).collect();
    (judgment.is_healthy(), lines.join("\n"))
}

#[track_caller]
fn expect(is_healthy: bool, part: &str, survey: Survey) {
    let (found, text) = said(&survey);
    assert!(found == is_healthy && text.contains(part), "healthy: {found}\n{text}");
}

#[test]
fn the_certificate_of_a_client_is_one_warning_even_after_its_expiry() {
    for (day, when) in [(103, "expires within 3 days"), (99, "has expired")] {
        let shop = Certificate { subject: "CN=shop".into(), expires: day * DAY_MS };
        let (is_healthy, text) =
            said(&with_all(|status| vitals(status).client_certificates = vec![shop.clone()]));
        let finding = format!("The client certificate CN=shop {when}.");
        assert!(is_healthy && text.matches(&finding).count() == 1, "{text}");
    }
}

#[test]
fn the_table_is_not_that_of_a_member_that_serves_another_cluster_alone() {
    let survey = with_c(|c| {
        let alone = member(c);
        (alone.cluster, alone.leader, alone.applied) = (8, alone.id, 1000);
    });
    let evidence = Evidence::default();
    let view = View::new(&survey, &evidence);
    assert_eq!((view.cluster, view.leader), (Some(7), Some(1)));
}

#[test]
fn authentication_is_judged_by_the_most_advanced_member() {
    // The member a has applied the most entries.
    for (with_auth, warns) in [("a", false), ("c", true)] {
        let survey = with_all(|status| {
            let has_auth = status.name == with_auth;
            checks(status).has_auth = Some(has_auth);
            checks(status).has_users = true;
        });
        let (is_healthy, text) = said(&survey);
        assert!(is_healthy && text.contains("Authentication is off") == warns, "{text}");
    }
    assert_eq!(with_all(|status| checks(status).has_auth = Some(false)).auth_warning(), None);
}

#[test]
fn an_outdated_lack_of_a_leader_is_not_a_problem() {
    use crate::ReasonKind::{NoLeader, Other};
    for (reason, kind, leader, is_undecided) in [
        ("has no leader", NoLeader, 1, true),
        ("no quorum: a and b are down", NoLeader, 1, true),
        ("has no leader", NoLeader, 0, false),
        ("the lists differ", Other, 1, false),
    ] {
        let survey = with_c(|c| {
            c.reason = Some(reason.into());
            c.reason_kind = kind;
            member(c).leader = leader;
        });
        assert_eq!(judge(&survey, &Evidence::default()).is_undecided(), is_undecided, "{reason}");
    }
}

#[test]
fn members_that_are_not_one_cluster_are_unhealthy() {
    assert_eq!(said(&survey(healthy())), (true, String::new()));
    expect(false, "cluster IDs differ: 8 on c", with_c(|c| member(c).cluster = 8));
    expect(false, "more than one leader: a, c", with_c(|c| member(c).leader = 3));
    expect(false, "2 runs more than once", with_c(|c| member(c).id = 2));
    expect(false, "tables differ", with_c(|c| member(c).members[1].id = 9));
    expect(false, "c: the member does not follow", with_c(|c| member(c).leader = 0));
    expect(
        false,
        "c: the member is listed, but has no vote",
        with_all(|s| member(s).members[2].is_learner = true),
    );
    expect(false, "not in the newest member table", with_all(|s| member(s).members.truncate(2)));
    let moved = with_all(|s| member(s).members[2].peer_urls = vec!["http://old".into()]);
    expect(
        false,
        "runs at http://c, but the member table has http://old",
        silence(moved, "http://old"),
    );
}

#[test]
fn one_process_at_two_urls_is_one_member() {
    let mut survey = with_all(|s| member(s).members[0].peer_urls.push("http://a2".into()));
    survey.answers.insert("http://a2".into(), survey.answers["http://a"].clone());
    assert_eq!(said(&survey), (true, String::new()));
    assert_eq!(said(&silence(survey, "http://a2")), (true, String::new()));
}

#[test]
fn missing_or_old_evidence_is_not_good() {
    expect(false, "No member", Survey::default());
    expect(false, "c: no answer", silence(survey(healthy()), "http://c"));
    expect(false, "clients for 4 s", with_c(|c| checks(c).client_stall_ms = 4_000));
    expect(false, "clients for 30 s", with_c(|c| checks(c).client_stall_ms = 30_000));
    expect(false, "not caught up", with_c(|c| checks(c).read_age_ms = None));
    expect(false, "read for 30 s", with_c(|c| checks(c).read_age_ms = Some(30_000)));
    expect(false, "no recent test", with_c(|c| checks(c).repair = None));
    expect(false, "no recent test", with_c(|c| checks(c).repair.as_mut().unwrap().age_ms = DAY_MS));
    expect(false, "(starting)", with_c(|c| (c.state, c.member) = (State::Starting, None)));
}

#[test]
fn a_mixed_cluster_is_healthy_if_a_member_tells_of_the_leader() {
    let mut survey = survey(healthy());
    let etcd = ProbeResult::Etcd(Roster {
        cluster: 7,
        members: member(&mut healthy()[0]).members.clone(),
    });
    survey.answers.insert("http://a".into(), etcd.clone());
    expect(true, "Not checked on a", survey.clone());
    survey.answers.values_mut().for_each(|answer| *answer = etcd.clone());
    expect(false, "--user", survey);
}

#[test]
fn what_will_fail_later_is_a_problem_now() {
    let why = || "why".to_owned();
    expect(false, "its list", with_c(|c| checks(c).list_error = Some(why())));
    expect(
        false,
        "cannot repair itself: why",
        with_c(|c| checks(c).repair.as_mut().unwrap().obstacles.push(why())),
    );
    expect(false, "damaged data: why", with_c(|c| data(c).damage = Some(why())));
    expect(false, "different data: why", with_c(|c| data(c).difference = Some(why())));
    expect(
        false,
        "last 90 s",
        with_c(|c| vitals(c).archive.get_or_insert_default().lag_ms = 90_000),
    );
    expect(
        false,
        "has failed",
        with_c(|c| vitals(c).archive.get_or_insert_default().last_failure = 1),
    );
    expect(
        false,
        "no base",
        with_c(|c| vitals(c).archive.get_or_insert_default().overdue_ms = 400_000),
    );
    let c_has_restarted = |status: &mut Status| {
        let ms = if status.name == "c" { 5000 } else { 90_000 };
        (vitals(status).uptime_ms, vitals(status).archive.get_or_insert_default().lag_ms) =
            (ms, ms);
    };
    expect(false, "last 90 s", with_all(c_has_restarted));
    expect(false, "no connection", with_c(|c| c.checks.unconnected = vec![1, 2]));
    expect(false, "is stopping", with_c(|c| vitals(c).is_stopping = true));
    expect(false, "95 %", with_c(|c| (vitals(c).in_use, vitals(c).quota) = (96, Some(100))));
    expect(false, "has expired", expiring(99));
    expect(false, "a write to the disk", with_c(|c| vitals(c).disk_hangs = true));
}

#[test]
fn a_missing_stream_is_reported_by_either_end_with_the_stored_url() {
    let text = "c: the member has no connection with a at its stored peer URL http://a ";
    expect(false, text, with_c(|c| checks(c).unconnected = vec![1]));

    let mut beside_etcd = with_c(|c| checks(c).unreached_by = vec![2]);
    let members = member(&mut healthy()[1]).members.clone();
    beside_etcd
        .answers
        .insert("http://b".into(), ProbeResult::Etcd(Roster { cluster: 7, members }));
    let text = "b: the member has no connection with c at its stored peer URL http://c ";
    expect(false, text, beside_etcd);

    // A member that is down has a finding of its own.
    let down = silence(with_c(|c| checks(c).unconnected = vec![2]), "http://b");
    assert!(!said(&down).1.contains("no connection"));
}

#[test]
fn a_learner_needs_a_connection_only_with_the_leader() {
    for (other, is_reported) in [(1, true), (2, false)] {
        let survey = with_all(|status| {
            member(status).members[2].is_learner = true;
            if status.name == "c" {
                checks(status).unconnected = vec![other];
            }
        });
        assert_eq!(said(&survey).1.contains("no connection"), is_reported, "{other}");
    }
}

#[test]
fn load_and_early_warnings_leave_a_cluster_healthy() {
    expect(true, "a: the member is 6000 entries behind", with_c(|c| member(c).applied = 6008));
    expect(true, "80 %", with_c(|c| (vitals(c).in_use, vitals(c).quota) = (85, Some(100))));
    expect(
        true,
        "memory",
        with_c(|c| (vitals(c).memory, vitals(c).memory_limit) = (95, Some(100))),
    );
    expect(true, "within 10 days", expiring(110));
    expect(true, "does not check", with_c(|c| data(c).is_on = false));
}

#[test]
fn a_repair_is_a_warning_for_a_day() {
    let repaired = |minutes_ago: &[u64]| {
        let times = minutes_ago.iter().map(|minutes| 100 * DAY_MS / 1000 - minutes * 60);
        with_c(|c| checks(c).repaired_at = times.clone().collect())
    };
    expect(true, "c: the member replaced its damaged data 23 hours ago", repaired(&[1439]));
    expect(true, "2 times in the last day, most recently 5 minutes ago", repaired(&[2000, 90, 5]));
    assert_eq!(said(&repaired(&[1440])), (true, String::new()));
}

/// Gives the archive to the member a alone.
fn archived_by_a(mode: Mode, archive: Archive) -> Survey {
    with_all(|status| {
        vitals(status).archive = (status.name == "a").then(|| archive.clone());
        if status.name == "a" {
            status.mode = mode;
        }
    })
}

#[test]
fn a_member_without_the_archive_of_the_others_is_named() {
    const WARNING: &str = "c: the member does not write to the archive";
    let shared = Archive { is_multi_writer: true, ..Archive::default() };
    expect(true, WARNING, archived_by_a(Mode::AutoJoin, shared.clone()));
    let single_writer = archived_by_a(Mode::AutoJoin, Archive::default());
    assert_eq!(said(&single_writer), (true, String::new()));
    assert!(!said(&archived_by_a(Mode::Observer, shared)).1.contains(WARNING));
}

#[test]
fn a_member_that_cannot_archive_is_named_although_another_uploads() {
    for is_refused in [false, true] {
        let survey = with_all(|status| {
            let error = (status.name == "c").then(|| "why".to_owned());
            vitals(status).archive = Some(Archive { error, is_refused, ..Archive::default() });
        });
        expect(!is_refused, "c: the member cannot archive: why", survey);
    }
}

#[test]
fn a_repair_without_progress_shows_its_last_error() {
    let mut all = healthy();
    checks(&mut all[0]).failed_snapshots.push((3, "no space".into()));
    assert!(said(&survey(all.clone())).0, "it has caught up since");
    (all[2].state, checks(&mut all[2]).waiting_ms) = (State::Learner, 200_000);
    expect(
        false,
        "c: the last snapshot transfer to the member has failed, according to a: no space",
        survey(all.clone()),
    );
    expect(false, "c: the member has been out of service for 3 min", survey(all));
}

#[test]
fn init_and_recover_are_advised_only_where_they_apply() {
    let empty = with_all(|s| (s.state, s.member) = (State::Empty, None));
    expect(false, "cluster init", empty.clone());
    assert!(!said(&silence(empty, "http://c")).1.contains("init"));
    for (state, mode, is_advised) in [
        (State::Joining, Mode::AutoJoin, true),
        (State::Held, Mode::AutoJoin, false),
        (State::Joining, Mode::Manual, false),
    ] {
        let mut all = healthy().map(|status| Status { mode, ..status });
        (member(&mut all[0]).leader, all[1].state, all[1].member) = (0, state, None);
        let (_, text) = said(&silence(survey(all), "http://c"));
        assert_eq!(text.contains("cluster recover"), is_advised, "{text}");
    }
}

#[test]
fn an_alarm_is_reported_whichever_member_lacks_it() {
    for without in ["a", "b", "c"] {
        let survey = with_all(|status| {
            let alarm = (status.name != without).then(|| (2, "CORRUPT".to_owned()));
            (member(status).applied, member(status).alarms) = (9, alarm.into_iter().collect());
        });
        expect(false, "b: the member has the alarm CORRUPT", survey);
    }
}

#[test]
fn an_alarm_that_only_a_lagging_member_has_decides_nothing() {
    let survey = with_c(|c| member(c).alarms = vec![(2, "NOSPACE".into())]);
    assert!(judge(&survey, &Evidence::default()).is_undecided());
    expect(false, "Only lagging members report the alarm NOSPACE of b", survey);
}

#[test]
fn an_observer_does_not_expect_a_removed_member_of_its_list() {
    let beside_observer = |mode| {
        let removed = Entry { name: "removed".into(), url: "http://removed".into() };
        let mut all = healthy();
        let list = List::new([all[0].list.entries(), &[removed]].concat()).unwrap();
        for status in &mut all {
            let own = if mode == Mode::Manual { List::default() } else { status.list.clone() };
            (status.mode, status.list) = (mode, own);
            member(status).members[2].is_learner = true;
        }
        (all[2].mode, all[2].state, all[2].list) = (Mode::Observer, State::Observer, list.clone());
        said(&silence(Survey { list, ..survey(all) }, "http://removed"))
    };
    assert!(beside_observer(Mode::Manual).0);
    assert!(!beside_observer(Mode::AutoJoin).1.contains("no answer"));
}

/// Returns the findings about a cluster in which the members `names` have `resources`.
fn short_of(names: &str, resources: &Resources) -> (bool, Vec<String>) {
    let survey = with_all(|status| {
        if names.contains(&status.name) {
            vitals(status).resources = resources.clone();
        }
    });
    let (is_healthy, text) = said(&survey);
    (is_healthy, text.lines().map(Into::into).collect())
}

#[track_caller]
fn expect_one(is_healthy: bool, part: &str, (found, lines): (bool, Vec<String>)) {
    assert!(
        found == is_healthy && lines.len() == 1 && lines[0].contains(part),
        "{found}: {lines:?}"
    );
}

#[test]
fn slow_syncs_are_a_problem_only_if_they_leave_no_majority() {
    let syncs = |ms| Resources { slow_sync_ms: Some(ms), ..Resources::default() };
    expect_one(
        true,
        "c: the member's disk is slow: syncs take about 6.0 s",
        short_of("c", &syncs(6000)),
    );
    expect_one(false, "about 3.0 s on b and c. Use a faster disk", short_of("bc", &syncs(3000)));
    assert!(short_of("abc", &syncs(800)).0);
    let one_is_down = silence(with_c(|c| vitals(c).resources = syncs(3000)), "http://b");
    expect(false, "no majority can sync in time", one_is_down);
}

#[test]
fn a_lack_of_cpu_time_explains_slow_syncs_and_links() {
    let waiting = |cpu_wait_percent| Resources {
        cpu_wait_percent,
        slow_sync_ms: Some(800),
        slow_links: vec![(1, 300)],
        has_lacked_cpu: cpu_wait_percent > 10,
        ..Resources::default()
    };
    expect_one(true, "c: the member has waited for a CPU for 60 %", short_of("c", &waiting(60)));
    assert_eq!(short_of("c", &waiting(10)).1.len(), 2);
}

#[test]
fn an_overload_is_one_finding_unless_a_slow_disk_explains_the_failures() {
    let overloaded = |cpu_wait_percent, slow_sync_ms| {
        let overload_failures = Some(300);
        let all = Resources { cpu_wait_percent, overload_failures, slow_sync_ms, ..<_>::default() };
        short_of("c", &all)
    };
    expect_one(true, "c: the member is overloaded: 300 requests", overloaded(0, None));
    expect_one(true, "90 % of the last 30 s, and is overloaded", overloaded(90, Some(800)));
    expect_one(true, "the member's disk is slow", overloaded(0, Some(800)));
}

#[test]
fn the_resources_of_0_8_0_have_the_same_names() {
    let old = r#"{"volumes":[{"directory":"data","free":900000000,"size":1000000000}],"throttledPercent":60}"#;
    let resources: Resources = serde_json::from_str(old).unwrap();
    expect_one(true, "a CPU for 60 %", short_of("c", &resources));
    assert!(serde_json::to_string(&resources).unwrap().contains(r#""throttledPercent":60"#));
}

#[test]
fn a_disk_without_inodes_is_nearly_full() {
    let with = |free_inodes| {
        let volume = Volume { directory: "wal".into(), free: 1 << 40, size: 1 << 41, free_inodes };
        short_of("c", &Resources { volumes: vec![volume], ..Resources::default() })
    };
    expect_one(false, "wal directory has 3 inodes free, so it is nearly full", with(Some(3)));
    assert_eq!([with(Some(100)), with(None)], [(true, Vec::new()), (true, Vec::new())]);
}

#[test]
fn slow_round_trips_are_not_blamed_on_the_link_just_after_a_lack_of_cpu_time() {
    let survey = with_all(|status| {
        vitals(status).resources = match status.name.as_str() {
            "c" => Resources { has_lacked_cpu: true, ..Resources::default() },
            _ => Resources { slow_links: vec![(3, 2000)], ..Resources::default() },
        };
    });
    let (is_healthy, text) = said(&survey);
    assert!(is_healthy && text.starts_with("Not checked on c: links."), "{text}");
    assert!(!text.contains("the link to"), "{text}");
}

#[test]
fn a_slow_link_is_reported_once_for_the_member_that_has_most() {
    let links = |slow_links| Resources { slow_links, ..Resources::default() };
    expect_one(true, "c: the link to a and b is slow", short_of("ab", &links(vec![(3, 300)])));
    let both_ends = with_all(|status| {
        let other = 3 - member(status).id;
        vitals(status).resources = links(vec![(other, 300)]);
    });
    let text = said(&both_ends).1;
    assert!(text.starts_with("b: the link to a is slow") && text.lines().count() == 1, "{text}");
}

#[test]
fn a_nearly_full_disk_is_one_problem() {
    let survey = |free| {
        with_c(|c| {
            let volume =
                Volume { directory: "data".into(), free, size: 1 << 40, free_inodes: None };
            (member(c).db_size, vitals(c).resources.volumes) = (500_000_000, vec![volume]);
            let obstacles = Vec::from_iter((free < 100_000_000).then(|| "no room".into()));
            checks(c).repair = Some(RepairTest { age_ms: 0, obstacles });
        })
    };
    expect(false, "c: the disk of the data directory has 6 MB free", survey(6_000_000));
    assert_eq!(said(&survey(6_000_000)).1.lines().count(), 1);
    expect(true, "less than the database's size", survey(400_000_000));
    assert_eq!(said(&survey(600_000_000)), (true, String::new()));
}

#[test]
fn a_cause_that_all_members_share_is_one_finding() {
    let one = |part: &str, survey| {
        let text = said(&survey).1;
        assert!(text.contains(part) && text.lines().count() == 1, "{text}");
    };
    let fill = |s: &mut Status| (vitals(s).in_use, vitals(s).quota) = (99, Some(100));
    one("95 % of the space quota on a, b and c", with_all(fill));
    let alarms = with_all(|status| {
        fill(status);
        member(status).alarms = (1..=3).map(|id| (id, "NOSPACE".into())).collect();
    });
    one("(alarm NOSPACE of a, b and c)", alarms);
    let ca = Certificate { subject: "CN=ca".into(), expires: 101 * DAY_MS };
    one("CN=ca of a, b and c expires", with_all(|s| vitals(s).certificate = Some(ca.clone())));
}

#[test]
fn the_alerting_rules_have_the_thresholds_of_the_findings() {
    let rules = include_str!("../../../../docs/monitoring/alerts.yaml");
    let share = |percent: u64| percent as f64 / 100.0;
    for (alert, condition) in [
        ("EtchReplicaLags", format!("> {}", replicas::LAG_MAX_MS)),
        ("EtchSpaceLow", format!("> {}", share(resources::QUOTA_WARNING_PERCENT))),
        ("EtchSpaceVeryLow", format!("> {}", share(resources::QUOTA_PROBLEM_PERCENT))),
        ("EtchDiskNearlyFull", format!("< {}e6", shortages::FREE_MIN / 1_000_000)),
        ("EtchDiskNearlyFull", format!("< {}", shortages::FREE_INODES_MIN)),
        ("EtchCertificateExpiresSoon", format!("< {} *", resources::EXPIRY_WARNING_DAYS)),
        ("EtchCertificateExpiresVerySoon", format!("< {} *", resources::EXPIRY_EMERGENCY_DAYS)),
    ] {
        let rule = rules.split("- alert: ").find(|rule| rule.lines().next() == Some(alert));
        let rule = rule.expect(alert).replace('\n', " ");
        assert!(rule.contains(&format!("{condition} ")), "{alert} lacks `{condition}`");
    }
}
