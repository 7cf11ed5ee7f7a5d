//! Reading files that are truncated, edited or saved in another encoding.

use super::*;

fn records(file: impl AsRef<[u8]>) -> anyhow::Result<Vec<Record>> {
    let mut all = Vec::new();
    read(file.as_ref(), &mut |record| {
        all.push(record);
        Ok(())
    })?;
    Ok(all)
}

fn sample() -> String {
    [header(b"", 5), line(b"a", "😀\r\n".as_bytes(), 0), line(b"\xff", b"", -1), trailer(2)]
        .concat()
}

#[test]
fn encodings_and_line_ends_do_not_change_the_keys() {
    let wanted = vec![
        Record { key: b"a".into(), value: "😀\r\n".into(), has_lease: false },
        Record { key: b"\xff".into(), value: Vec::new(), has_lease: true },
    ];
    assert!(sample().is_ascii());
    let typed = sample().replace("\\ud83d\\ude00", "😀").replace('\n', " \r\n\r\n");
    for text in [sample(), format!("\u{feff}{typed}"), typed] {
        assert_eq!(records(&text).expect("valid"), wanted);
        for order in [u16::to_le_bytes, u16::to_be_bytes] {
            let file: Vec<u8> = text.encode_utf16().flat_map(order).collect();
            assert_eq!(records(file).expect("valid"), wanted);
        }
    }
}

#[test]
fn the_revision_comes_from_the_header() {
    let revision = |file: &str| read(file.as_bytes(), &mut |_| Ok(())).expect("valid");
    assert_eq!(revision(&sample()), Some(5));
    assert_eq!(
        revision(r#"{"header":{"revision":7},"kvs":[{"key":"YQ==","value":"Yg=="}]}"#),
        Some(7)
    );
    assert_eq!(revision(r#"{"format":"etch-export","version":1} {"count":0}"#), None);
}

#[test]
fn a_file_that_is_cut_anywhere_is_truncated() {
    for file in
        [sample().trim_end(), r#"{"header":{},"kvs":[{"key":"YQ==","value":"Yg=="}],"count":1}"#]
    {
        assert!(records(file).is_ok());
        for end in 1..file.len() {
            let why = records(&file[..end]).expect_err("cut").to_string();
            assert!(why.ends_with("the file is truncated"), "{end}: {why}");
        }
    }
}

#[test]
fn an_error_names_its_line() {
    for (old, new, line, what) in [
        (":1,", ":2,", 1, "version 2"),
        ("etch-export", "other", 1, "expected the output"),
        ("\"a\"", "\"\"", 2, "empty"),
        ("\"a\"", "1", 2, "must be a string"),
        ("\"a\"", "\"a\",\"key\":\"b\"", 2, "repeated"),
        ("\\n", "\n", 2, "control character"),
        ("lease", "leese", 3, "unknown field"),
        (",\"value\":\"\"", "", 3, "expected either"),
        ("/w==", "/w=", 3, "base64"),
        (":2}", ":3}", 4, "the file has 2"),
        (":2}", ":2}\n{}", 5, "follows the end"),
    ] {
        let why = records(sample().replace(old, new)).expect_err(new).to_string();
        assert!(why.starts_with(&format!("line {line}")) && why.contains(what), "{new}: {why}");
    }
}
