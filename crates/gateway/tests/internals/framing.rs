//! The messages of the long connection.

use hyper::body::Bytes;

use super::wire::{MAX_HEAD_BYTES, Parts, split};

#[test]
fn a_message_is_split_at_its_first_empty_line() {
    let message = Bytes::from_static(b"7 PUT /v1/keys/k\na: 1\nb: 2\n\n\n\n\xff");
    let body = Bytes::from_static(b"\n\n\xff");
    let parts = Parts { id: 7, verb: "PUT", rest: "/v1/keys/k", headers: "a: 1\nb: 2", body };
    assert_eq!(split(&message), Some(parts));
    assert_eq!(split(&"8 CANCEL".into()).map(|parts| parts.verb), Some("CANCEL"));
    let long = format!("9 GET /{}", "a".repeat(MAX_HEAD_BYTES));
    for wrong in [&b""[..], b"7", b"-7 GET /", b"x GET /", b"7 GET /\xff", long.as_bytes()] {
        assert_eq!(split(&Bytes::copy_from_slice(wrong)), None);
    }
}
