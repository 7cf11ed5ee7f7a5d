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
fn lines_have_the_documented_form() {
    let lines = [
        header(b"p", 5),
        line(b"a\t", "é\"".as_bytes(), 0),
        line(b"\x7f", b"\xff", 10),
        trailer(2),
    ];
    let wanted = r#"{"format":"etch-export","version":1,"revision":5,"prefix":"p"}
{"key":"a\t","value":"\u00e9\""}
{"key_base64":"fw==","value_base64":"/w==","lease":"000000000000000a"}
{"count":2}
"#;
    assert_eq!(lines.concat(), wanted);
}

#[test]
fn encodings_and_line_ends_do_not_change_the_keys() {
    let wanted = vec![
        Record { key: b"a".into(), value: "😀\r\n".into(), has_lease: false },
        Record { key: b"\xff".into(), value: Vec::new(), has_lease: true },
    ];
    assert!(sample().is_ascii());
    let typed = sample().replace("\\ud83d\\ude00", "😀").replace('\n', " \r\n\r\n");
    for text in [sample(), typed] {
        let marked = format!("\u{feff}{text}");
        assert_eq!(records(&text).expect("valid"), wanted);
        assert_eq!(records(&marked).expect("valid"), wanted);
        for order in [u16::to_le_bytes, u16::to_be_bytes] {
            let wide = |text: &str| Vec::from_iter(text.encode_utf16().flat_map(order));
            assert_eq!(records(wide(&marked)).expect("valid"), wanted);
            let why = records(wide(&text)).expect_err("no mark").to_string();
            assert!(why.ends_with("in UTF-8 or with a byte order mark"), "{why}");
        }
    }
}

#[test]
fn characters_may_cross_the_ends_of_buffers() {
    let value = "a€😀".repeat(10_000);
    let text =
        format!("\u{feff}{}{{\"key\":\"k\",\"value\":\"{value}\"}}{}", header(b"", 5), trailer(1));
    let wide = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    for file in [wide, text.into_bytes()] {
        assert_eq!(records(file).expect("valid")[0].value, value.as_bytes());
    }
}

#[test]
fn invalid_text_does_not_become_another_key() {
    let text = format!("\u{feff}{}", sample().replace("\"a\"", "\"~\""));
    let latin = text.bytes().map(|byte| if byte == b'~' { 0xe9 } else { byte });
    let units = text.encode_utf16().map(|unit| if unit == u16::from(b'~') { 0xd800 } else { unit });
    for file in [Vec::from_iter(latin), units.flat_map(u16::to_le_bytes).collect()] {
        let why = records(file).expect_err("invalid").to_string();
        assert_eq!(why, "line 2: invalid text; save the file as UTF-8");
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
