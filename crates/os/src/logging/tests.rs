//! Tests of the logger's output.

use std::fs;
use std::sync::mpsc;
use std::time::Duration;

use super::*;

fn capture(level: Level, format: Format, write: impl FnOnce(&Logger)) -> String {
    let (sender, lines) = mpsc::channel();
    let callback: Callback = Box::new(move |_, line| drop(sender.send(format!("{line}\n"))));
    write(&Logger::new(level, format, Outputs::none().with_callback(Some(callback))));
    lines.try_iter().collect()
}

#[test]
fn every_line_is_a_json_object_with_etcds_keys_first() {
    let text = capture(Level::Debug, Format::Json, |log| {
        log_debug!(log, "a \"debug\" line\n");
        log_info!(
            log,
            "fields",
            "text" => "x",
            "number" => 7u64,
            "list" => vec!["a".to_owned(), "b".to_owned()],
            "took" => Duration::from_millis(1500),
            "none" => None::<i64>,
            "yes" => true,
        );
        log_error!(log.named("raft"), "named");
    });
    let lines: Vec<&str> = text.lines().collect();
    assert_eq!(lines.len(), 3);
    for line in &lines {
        let value: serde_json::Value = serde_json::from_str(line).expect("JSON");
        for key in ["level", "ts", "caller", "msg"] {
            assert!(value[key].as_str().is_some_and(|v| !v.is_empty()), "{key} in {line}");
        }
        assert!(line.starts_with("{\"level\":\""));
    }
    assert!(lines[0].ends_with(r#""msg":"a \"debug\" line\n"}"#), "{}", lines[0]);
    assert!(
        lines[1].ends_with(
            r#","msg":"fields","text":"x","number":7,"list":["a","b"],"took":"1.5s","none":null,"yes":true}"#
        ),
        "{}",
        lines[1]
    );
    assert!(lines[2].contains(r#"Z","logger":"raft","caller":""#), "{}", lines[2]);
    assert!(lines[0].contains(r#"logging/tests.rs:"#), "{}", lines[0]);
}

#[test]
fn the_console_has_columns() {
    let text = capture(Level::Info, Format::Console, |log| {
        log_info!(log, "bare");
        log_warn!(log, "two", "a" => 1, "b" => ["x"]);
    });
    let lines: Vec<&str> = text.lines().collect();
    let columns: Vec<&str> = lines[0].split('\t').collect();
    assert_eq!((columns[1], columns[3]), ("info", "bare"));
    assert_eq!(columns.len(), 4);
    assert!(lines[1].ends_with("\ttwo\t{\"a\": 1, \"b\": [\"x\"]}"), "{}", lines[1]);
}

#[test]
fn below_the_level_nothing_is_evaluated() {
    let text = capture(Level::Warn, Format::Json, |log| {
        log_info!(log, "no", "never" => { assert!(!log.enabled(Level::Info), "evaluated"); 1 });
        log_warn!(log, "yes");
    });
    assert_eq!(text.lines().count(), 1);
    assert!(text.contains("\"msg\":\"yes\""));
}

#[test]
fn levels_have_the_names_of_the_flag() {
    for name in ["debug", "info", "warn", "error", "panic", "fatal"] {
        assert_eq!(Level::parse(name).expect("a level").name(), name);
    }
    assert_eq!(Level::parse(""), Some(Level::Info));
    assert_eq!(Level::parse("foo"), None);
}

#[test]
fn with_rotation_the_directory_of_the_log_need_not_be_there() {
    let temp = tempfile::tempdir().expect("a directory");
    let folder = temp.path();
    let path = folder.join("of/etcd.log");
    let target = [path.to_str().expect("UTF-8").to_owned()];
    let error = Outputs::open(&target, None).map(drop).expect_err("no such directory");
    assert!(error.to_string().ends_with("no such file or directory"), "{error}");
    let outputs = Outputs::open(&target, Some(&Rotation::default())).expect("made");
    log_info!(Logger::new(Level::Info, Format::Json, outputs), "here");
    assert!(fs::read_to_string(&path).expect("written").contains("\"msg\":\"here\""));
}
