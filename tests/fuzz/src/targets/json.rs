//! JSON on the client port: streams of values, and the messages that they encode.
//! A decoded message must survive a round trip through JSON.

use etch_transcode::json::{Gateway, Spaces, Values, to_json, to_wire};

use crate::Target;

/// The first byte selects the route, and the size of the chunks in which the body arrives. The rest
/// is the body.
pub const JSON: Target = Target { name: "json", run, seeds, memory: 64 << 20 };

thread_local! {
    static GATEWAY: Gateway = Gateway::new();
}

fn run(input: &[u8]) {
    let Some((first, body)) = input.split_first() else { return };
    GATEWAY.with(|gateway| {
        let endpoints = gateway.endpoints();
        let message = endpoints[usize::from(*first) % endpoints.len()].input;
        let mut values = Values::default();
        for piece in body.chunks(usize::from(*first) % 61 + 1) {
            values.push(piece);
            while let Ok(Some(value)) = values.take_next() {
                there_and_back(gateway, message, &value);
            }
        }
        while let Ok(Some(value)) = values.end() {
            there_and_back(gateway, message, &value);
        }
    });
}

fn there_and_back(gateway: &Gateway, message: usize, value: &[u8]) {
    let schema = &gateway.schema;
    let Ok(wire) = to_wire(schema, message, value) else { return };
    let text = to_json(schema, message, &wire, Spaces::None).expect("our own encoding");
    let again = to_wire(schema, message, &text).expect("our own text");
    let second = to_json(schema, message, &again, Spaces::None).expect("our own encoding");
    assert!(text == second, "a message changes on its way");
}

fn seeds() -> Vec<Vec<u8>> {
    let bodies: [&[u8]; 6] = [
        br#"{"key":"Zm9v","rangeEnd":"_-8=","limit":"5","sort_order":"DESCEND","sortTarget":2}"#,
        br#"{"compare":[{"target":"CREATE","key":"YQ==","createRevision":0}],"success":[{"requestPut":{"key":"YQ=="}}]}"#,
        br#"{"create_request":{"key":"YQ==","filters":["NOPUT",1]}}{"progress_request":{}}"#,
        br#"{"name":"r","perm":{"permType":"READWRITE","key":"YQ==","range_end":"Yg=="}}"#,
        br#" {"a\u00e9\ud83d\ude00":[1,-2.5e+3,null,true,{"b":"\"\\\/\b\f\n\r\t"}]} "#,
        br#"{"leader":{"name":"ZQ==","rev":"-9223372036854775808","lease":1e1}}"#,
    ];
    (0..51)
        .map(|route: u8| [&[route], bodies[usize::from(route) % bodies.len()]].concat())
        .collect()
}
