//! Tests of `--check-config --env-file`, and the comparison of the reader with systemd's.

use std::process::Command;

use super::syntax::Mistake;
use super::*;
use crate::loaded::Loaded;
use crate::tests::run;

/// Returns whether the check passes, and its output.
fn check(text: impl AsRef<[u8]>, inherited: &[(&str, &str)]) -> (bool, String) {
    let file = tempfile::NamedTempFile::new().expect("a file");
    fs::write(&file, text).expect("written");
    let path = file.path().to_str().expect("UTF-8");
    match run(&["--check-config", "--env-file", path], inherited).0 {
        Loaded::Print(text) => (true, text.replace(path, "F")),
        Loaded::Complain(text, 1) => (false, text.replace(path, "F")),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_setting_that_is_written_in_vain_fails_the_check() {
    let rows: &[(&[u8], &str)] = &[
        (b"ETCD_DATA_DIR=/data # the SSD", "F:1: systemd reads \" #\""),
        (b"\r\nETCD_DATA_DIR='/data'\t# the SSD", "F:2: systemd reads \" #\""),
        (b"ETCD_DATA_DIR='/data'# the SSD", "F:1: systemd reads \" #\""),
        (b"ETCD_DATA_DIR= # none", "F:1: systemd reads \" #\""),
        (b"A='\n'\nexport ETCD_NAME=secret", "F:3: systemd ignores this line; remove"),
        (b"ETCD_NAME: secret", "F:1: systemd ignores this line; write"),
        (b"ETCD_DATA-DIR=secret", "F:1: systemd ignores this line; write"),
        (b"\xef\xbb\xbfETCD_NAME=a", "F:1: systemd ignores this line; save"),
        (b"ETCD_NAME=a\nB=\xe9", "F:2: systemd refuses the whole file"),
        (b"\xff\xfe#\0", "F:1: systemd refuses the whole file"),
        (b"#A=b\\\nETCD_NAME=a", "F:2: systemd before version 254"),
        (b"A=\"b\nETCD_NAME=a", "F:1: a quote is not closed"),
        (b"A=\"b\nETCD_NAME=\"a\"", "F:1: systemd reads the next assignment"),
        (b"A=b\\\nETCD_NAME=a", "F:1: systemd reads the next assignment"),
        (b"ETCD_CLIENT_AUTH=secret", "F:1: ETCD_CLIENT_AUTH is unknown\n"),
        (b"ETCH_NAME=a", "F:1: ETCH_NAME is unknown (the setting is named ETCD_NAME)"),
        (b"etcd_datadir=a", "F:1: etcd_datadir is unknown (the setting is named ETCD_DATA_DIR)"),
        (
            b"ETCD_CONFIG_FILE=/dev/null\nETCD_CLIENT_CERT_AUTH=true",
            "F:2: ETCD_CLIENT_CERT_AUTH has no",
        ),
        (b"ETCD_ELECTION_TIMEOUT=0", "--election-timeout must be >0"),
    ];
    for (text, error) in rows {
        let (has_passed, report) = check(text, &[]);
        assert!(!has_passed && report.contains(&format!("error: {error}")), "{error}: {report}");
        assert!(report.matches("error: ").count() == 1 && !report.contains("secret"), "{report}");
    }
}

#[test]
fn a_file_that_systemd_reads_as_it_is_meant_passes() {
    let texts: &[&[u8]] = &[
        b"\xef\xbb\xbf# caf\xe9\r\n; note\r\n  ETCD_MEMORY_LIMIT = 1GiB \r\n",
        b"ETCD_DATA_DIR='/a #1'\nETCD_WAL_DIR=/a#1\nETCD_NAME=a \\#1",
        b"#A=b,\\\n#  c\nETCD_MEMORY_LIMIT=lots\nETCD_MEMORY_LIMIT=1\\\nGiB",
        b"ETCD_NAME=\nETCDCTL_API=3\nETCD_UNSUPPORTED_ARCH=arm\nETCD_BACKEND_BBOLT_FREELIST_TYPE=map",
        b"ETCD_EXPERIMENTAL_INITIAL_CORRUPT_CHECK=true\nETCD_ENABLE_V2=false",
        b"ETCD_CONFIG_FILE=/dev/null\nETCD_PRE_VOTE=true\nETCD_NAME=",
    ];
    for text in texts {
        let (has_passed, report) = check(text, &[]);
        assert!(has_passed, "{report}");
    }
    assert!(check("ETCD_NAME=a\nETCD_NAME=b", &[]).1.contains("F:2: ETCD_NAME replaces line 1"));
    assert!(check("ETCD_NAME=$HOST", &[]).1.contains("warning: F:1: systemd does not expand"));
}

#[test]
fn the_file_overrides_inherited_variables_which_may_be_unknown() {
    let inherited = [("ETCD_MEMORY_LIMIT", "lots"), ("ETCD_NAME", "a"), ("ETCD_PORT", "1")];
    let (has_passed, report) = check("ETCD_MEMORY_LIMIT=1GiB", &inherited);
    assert!(has_passed, "{report}");
    assert!(report.contains("checked: the environment file F, ETCD_NAME\n"), "{report}");
}

#[test]
fn the_flag_needs_a_check_and_a_file() {
    for args in [&["--env-file=/dev/null"][..], &["--check-config", "--env-file="]] {
        let loaded = run(args, &[]).0;
        assert!(matches!(loaded, Loaded::Complain(text, 1) if text.contains("--env-file")));
    }
    let twice = run(&["--check-config", "--env-file=a", "--env-file=/dev/null"], &[]).0;
    assert!(matches!(twice, Loaded::Complain(text, 2) if text.contains("only once")));
}

/// Every sequence of up to three pieces: as a file's start, inside of a value, and as a file's end.
fn generated_files() -> Vec<Vec<u8>> {
    let mut pieces: Vec<&[u8]> = b"a1= \t\n\r\"'\\#;$`\xe9".chunks(1).collect();
    pieces.push(b"");
    let mut middles = vec![Vec::new()];
    for _ in 0..3 {
        let pairs = middles.iter().flat_map(|start| pieces.iter().map(move |end| (start, end)));
        middles = pairs.map(|(start, end)| [start.as_slice(), *end].concat()).collect();
    }
    middles
        .extend(["\0", "\u{feff}", "\u{fdd0}", "\u{1ffff}", "é", "\x0c", "export "].map(Vec::from));
    let frames =
        [("", "a=b\nc=d\n"), ("a=", "b\nc=d\n"), ("a=\"", "\"\n"), ("a=b", "\n"), ("a=", "")];
    let framed = |middle: &Vec<u8>| {
        frames.map(|(start, end)| [start.as_bytes(), middle.as_slice(), end.as_bytes()].concat())
    };
    middles.iter().flat_map(framed).collect()
}

#[test]
fn the_reader_finds_the_same_variables_as_systemd() {
    let files = generated_files();
    let input = tempfile::NamedTempFile::new().expect("a file");
    fs::write(&input, serde_json::to_vec(&files).expect("JSON")).expect("written");
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/systemd_env.py");
    let Ok(output) = Command::new("python3").arg(script).arg(input.path()).output() else {
        println!("NOT CHECKED: the comparison with systemd needs python3");
        return;
    };
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    if output.stdout.is_empty() {
        println!("NOT CHECKED: systemd is not installed");
        return;
    }
    let (version, expected): (u32, Vec<BTreeMap<String, String>>) =
        serde_json::from_slice(&output.stdout).expect("JSON");
    assert_eq!(expected.len(), files.len());
    for (file, expected) in files.iter().zip(expected) {
        let contents = parse(file);
        // Newer versions read such a line. The check fails for the file with every version.
        let is_continued = contents.mistakes.iter().any(|(_, of)| *of == Mistake::ContinuedComment);
        if version < 254 || !is_continued {
            let found = contents.assignments.into_iter().map(|of| (of.name, of.value));
            assert_eq!(found.collect::<BTreeMap<_, _>>(), expected, "{}", file.escape_ascii());
        }
    }
}
