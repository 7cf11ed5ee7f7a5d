//! Stored values, as the console and `etchctl` decode them.

use crate::Target;

/// The input is a value.
pub const TARGET: Target = Target { name: "values", run, seeds, memory: 64 << 20 };

fn run(input: &[u8]) {
    for shows_secrets in [false, true] {
        let view = etch_values::View { shows_secrets, shows_managed_fields: shows_secrets };
        let text = view.text(b"key", input) + &view.json_fields(b"key", &[("value", input)]);
        assert!(!text.contains(['\x1b', '\r']), "a control character for the terminal");
    }
}

fn seeds() -> Vec<Vec<u8>> {
    let seeds: [&[u8]; 4] = [
        b"k8s\0\n\x09\n\x02v1\x12\x03Pod\x12\x1a\n\x09\n\x03web\x42\x02\x08\x01\x12\x0d\x12\x0b\n\x01c\x12\x06nginx1",
        b"k8s\0\n\x0c\n\x02v1\x12\x06Secret\x12\x08\x12\x06\n\x01a\x12\x01b",
        br#"{"apiVersion":"a/v1","kind":"K","spec":{"list":[1,2.5,null,true,"a\nb"]}}"#,
        b"\xd9\xd9\xf7\xa3\x4aapiVersion\x44a/v1\x44kind\x41K\x44spec\x82\x01\xd6\x41x",
    ];
    assert!(seeds.iter().all(|seed| etch_values::decode(seed).is_some()));
    seeds.map(<[u8]>::to_vec).into()
}
