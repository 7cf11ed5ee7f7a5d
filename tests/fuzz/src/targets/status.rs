//! The status pages of members, the decisions that are based on them, and the query of `cluster init`.

use etch_cluster::{Evidence, InitQuery, ProbeResult, Status, Survey};

use crate::Target;

/// Each line is the status page of one member. A member with an invalid page counts as unreachable.
pub const TARGET: Target = Target { name: "status", run, seeds, memory: 16 << 20 };

const LIST: &str = "m1=http://m1:1,m2=http://m2:1,m3=http://m3:1";

fn run(input: &[u8]) {
    let text = String::from_utf8_lossy(input);
    let _ = InitQuery::parse(&text);
    let list = etch_config::parse_member_list(LIST).expect("a valid list");
    let mut pages = text.lines();
    let answers = list.entries().iter().map(|entry| {
        let page = serde_json::from_str(pages.next().unwrap_or_default());
        (
            entry.url.clone(),
            page.map_or_else(|why| ProbeResult::Silent(why.to_string()), ProbeResult::Etch),
        )
    });
    let survey = Survey { answers: answers.collect(), list };
    let _ = etch_cluster::judge(&survey, &Evidence { now_ms: 1000, ..Evidence::default() });
    let _ = (etch_cluster::check_may_create(&survey), etch_cluster::plan_recovery(&survey));
}

/// The page of member `id`. All its counters, sizes and times are `number`.
fn page(id: u64, leader: u64, number: u64) -> String {
    let template = r#"{"instance":$I,"name":"m$I","url":"http://m$I:1","mode":"auto-join","state":"voter",
        "list":[{"name":"m1","url":"http://m1:1"},{"name":"m2","url":"http://m2:1"},{"name":"m3","url":"http://m3:1"}],
        "member":{"cluster":7,"id":$I,"leader":$L,"term":$N,"last_index":$N,"applied":$N,"db_size":$N,
            "alarms":[[2,"NOSPACE"]],"integrity":{"is_on":true,"compared_at":$N},
            "members":[{"id":1,"peerURLs":["http://m1:1"]},{"id":2,"peerURLs":["http://m2:1"]},
                {"id":3,"peerURLs":["http://m3:1"]}]},
        "checks":{"waiting_ms":$N,"repair":{"age_ms":$N},"read_age_ms":$N,"unconnected":[3],
            "failed_snapshots":[[3,"why"]],"replicas":[{"id":9,"name":"r","lag_ms":$N}],
            "vitals":{"uptimeMs":$N,"inUse":$N,"quota":$N,"memory":$N,"memoryLimit":$N,
                "certificate":{"expires":$N},"archive":{"lagMs":$N,"overdueMs":$N,"lastTrial":$N}}}}"#;
    let mut page = template.replace([' ', '\n'], "");
    for (name, value) in [("$I", id), ("$L", leader), ("$N", number)] {
        page = page.replace(name, &value.to_string());
    }
    serde_json::from_str::<Status>(&page).expect("a valid seed");
    page + "\n"
}

fn seeds() -> Vec<Vec<u8>> {
    [
        [1, 2, 3].map(|id| page(id, 1, 5)).concat(),
        [page(1, 1, u64::MAX), page(2, 1, 0), page(3, 1, u64::MAX)].concat(),
        page(1, 0, u64::MAX) + r#"{"mode":"auto-join","state":"joining"}"#,
        "{\"mode\":\"auto-join\",\"state\":\"empty\"}\n".repeat(3),
        "enable-auth=true&from-archive=rev:5&timeline=2&empty=true&confirm-move=true".into(),
    ]
    .map(Vec::from)
    .into()
}
