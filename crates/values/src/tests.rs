//! Tests with synthetic values. `TestKubernetesValues` in tests/interop covers the objects of a
//! real API server.

use super::*;

fn text(key: &[u8], value: &[u8], shows_secrets: bool) -> String {
    View { shows_secrets, ..View::default() }.text(key, value)
}

fn diff(old: &str, new: &str) -> String {
    View::default().diff(b"k", Some(old.as_bytes()), Some(new.as_bytes()))
}

fn field(number: u32, bytes: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    prost::encoding::bytes::encode(number, &bytes.to_vec(), &mut out);
    out
}

fn stored(kind: &str, body: &[u8]) -> Vec<u8> {
    [PROTOBUF, &field(1, &[field(1, b"v1"), field(2, kind.as_bytes())].concat()), &field(2, body)]
        .concat()
}

#[test]
fn a_secret_is_hidden_until_it_is_asked_for() {
    let data = field(2, &[field(1, b"password"), field(2, b"hunter2")].concat());
    let value = stored("Secret", &[field(1, &field(1, b"db")), data].concat());
    let head = "apiVersion: v1\nkind: Secret\nmetadata:\n  name: db\ndata:\n  password:";
    assert_eq!(text(b"k", &value, false), format!("{head} (hidden)\n"));
    assert_eq!(text(b"k", &value, true), format!("{head} aHVudGVyMg==\n"));
    let cut = &value[..value.len() - 1];
    assert!(text(b"k", cut, false).starts_with("(hidden, "));
    assert!(text(b"/registry/secrets/shop/db", b"x", false).starts_with("(hidden, "));
    assert_eq!(decode(b"k8s:enc:aescbc:v1:key:\xff"), Some(Decoded::Encrypted("aescbc".into())));
}

#[test]
fn unknown_kinds_and_fields_go_by_their_numbers() {
    let value = stored(
        "Novel",
        &[field(1, &field(1, b"name")), field(7, b"\xff"), b"\x40\x05".to_vec()].concat(),
    );
    assert_eq!(
        text(b"k", &value, false),
        "apiVersion: v1\nkind: Novel\n\"#1\":\n  \"#1\": name\n\"#7\": /w==\n\"#8\": 5\n"
    );
}

#[test]
fn yaml_keeps_the_types_and_escapes_what_cannot_be_seen() {
    let json = r#"{"apiVersion":"a/v1","kind":"K","l":[{"a":1,"b":[]},["no","1"]],"t":"x\ny\n","e":"\u001b\u202e"}"#;
    let yaml = "apiVersion: a/v1\nkind: K\nl:\n- a: 1\n  b: []\n- - \"no\"\n  - \"1\"\nt: |\n  x\n  y\ne: \"\\u001b\\u202e\"\n";
    assert_eq!(text(b"k", json.as_bytes(), false), yaml);
    assert_eq!(text(b"k", b"a\n\x1b[2J\xff", false), "a\n\"\\x1b[2J\\xff\"\n");
}

#[test]
fn values_beyond_the_limits_are_no_objects() {
    let json =
        |value: String| format!(r#"{{"apiVersion":"v1","kind":"K","a":{value}}}"#).into_bytes();
    for value in [
        json("[".repeat(100) + &"]".repeat(100)),
        json(format!("[{}0]", "0,".repeat(300_000))),
        stored("Pod", &b"\x40\x05".repeat(500_000)),
        [CBOR, &[0x81; 100_000]].concat(),
        [CBOR, b"\x9b\x7f\xff\xff\xff\xff\xff\xff\xff"].concat(),
        b"{\"kind\":\"without a version\"}".to_vec(),
    ] {
        assert_eq!(decode(&value), None);
    }
    let deep = (0..5000).fold(b"\xff".to_vec(), |inner, _| field(9, &inner));
    assert!(text(b"k", &stored("Novel", &deep), false).len() < 100_000);
}

#[test]
fn a_difference_has_the_changed_lines() {
    assert_eq!(diff("a\nb\n", "a\nc\n"), "@@ -1,2 +1,2 @@\n a\n-b\n+c\n");
    assert_eq!(diff("a\n", "a\n"), "");
    assert_eq!(diff("a", "a\n"), "@@ -1 +1 @@\n-a\n\\ No newline at end of file\n+a\n");
}

#[test]
fn a_difference_names_what_it_hides() {
    let old = r#"{"apiVersion":"v1","kind":"Secret","metadata":{"managedFields":[7],"annotations":{"copy":"hunter2"}},"data":{"a":"x","b":"hunter2"}}"#;
    let new = old.replace("hunter2", "hunter3").replace('7', "8");
    let shown = diff(old, &new);
    assert!(
        shown.ends_with("   a: (hidden)\n-  b: (hidden)\n+  b: (hidden, changed)\n"),
        "{shown}"
    );
    assert!(!shown.contains("hunter") && !shown.contains("managedFields"), "{shown}");
    assert_eq!(changed_fields(old.as_bytes(), new.as_bytes()), ["data.b", "metadata.annotations"]);
    assert!(diff(old, &old.replace('7', "8")).contains("only in managedFields"));
    assert!(diff(old, &old.replace(',', ", ")).contains("only in their encoding"));
    assert!(diff("k8s:enc:a:1", "k8s:enc:a:2").contains("changed"));
}

#[test]
fn no_flipped_bit_reveals_a_secret_below_any_prefix() {
    let key = b"/clusters/a/secrets/shop/db";
    let entry = |number, name: &[u8], value: &[u8]| {
        field(number, &[field(1, name), field(2, value)].concat())
    };
    // Try many sizes of the secret, because a flipped bit in a length gives valid protobuf only for
    // some sizes.
    let mut values = Vec::from_iter((7..40).map(|size| {
        let secret = format!("{:x<size$}", "hunter2").into_bytes();
        let metadata = [
            field(1, b"db"),
            field(3, b"shop"),
            entry(11, b"app", b"web"),
            entry(12, b"copy", &secret),
            field(13, &field(3, b"owner")),
        ];
        stored(
            "Secret",
            &[field(1, &metadata.concat()), entry(2, b"password", &secret), field(3, b"Opaque")]
                .concat(),
        )
    }));
    let fields = view::fields(&values[0]).unwrap();
    let mut cbor = CBOR.to_vec();
    ciborium::into_writer(&fields, &mut cbor).unwrap();
    values.extend([cbor, serde_json::to_vec(&fields).unwrap()]);
    for value in values {
        let shown = text(key, &value, false);
        assert!(shown.contains("app: web") && shown.contains("name: owner"), "{shown}");
        for bit in 0..value.len() * 8 {
            let mut damaged = value.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            let mut shown = text(key, &damaged, false) + &changed_fields(&value, &damaged).concat();
            if let Some(Decoded::Object(object)) = decode(&damaged) {
                shown.extend(["name", "namespace"].map(|name| object.text(&["metadata", name])));
            }
            assert!(!shown.contains("hunter") && !shown.contains("aHVudGVy"), "{bit}: {shown}");
        }
    }
    assert_eq!(text(b"/app/a/secrets/url", b"plain", false), "plain\n");
}

#[test]
fn json_is_exact_and_safe_on_a_terminal() {
    let values = [("a", "x\r\n\u{9b}\u{202e}ü".as_bytes()), ("b", b"\xff")];
    let wanted = r#""key":"k\\","a":"x\r\n\u009b\u202eü","b_base64":"/w==""#;
    assert_eq!(View::default().json_fields(b"k\\", &values), wanted);
}

#[test]
fn a_secret_with_a_damaged_kind_is_hidden() {
    let value = br#"{"apiVersion":"v1","kind":"Secreu","metadata":{"name":"s"},"data":{"password":"eA=="}}"#;
    assert!(is_secret(b"/registry/secrets/d/s", value, decode(value).as_ref()));
    assert!(!is_secret(b"/registry/configmaps/secrets/s", value, decode(value).as_ref()));
}
