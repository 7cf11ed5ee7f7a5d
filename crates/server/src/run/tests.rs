//! The limits of connections that follow from the flags.

use etch_config::Config;

use super::limits;

#[test]
fn a_request_of_any_length_that_is_allowed_may_come_in() {
    for max_request_bytes in [1 << 10, 64 << 20, u64::MAX] {
        let limits = limits(&Config { max_request_bytes, ..Config::default() });
        assert!(limits.max_partial_bytes > limits.max_recv_message, "{max_request_bytes}");
    }
}
