//! Which failed exports are tried again, and when.

use std::time::Duration;

use hyper::StatusCode;
use hyper::header::{HeaderMap, RETRY_AFTER};
use tonic::Code;

use super::failure::Failure;

#[test]
fn only_the_codes_that_otlp_names_are_tried_again() {
    let is_retried =
        |code: &i32| Failure::of_grpc(&tonic::Status::new(Code::from(*code), "")).retry.is_some();
    assert_eq!(Vec::from_iter((1..=16).filter(is_retried)), [1, 4, 10, 11, 14, 15]);
    let is_retried = |code: &u16| {
        let status = StatusCode::from_u16(*code).unwrap();
        Failure::of_http(status, &HeaderMap::new(), b"").retry.is_some()
    };
    assert_eq!(Vec::from_iter((300..600).filter(is_retried)), [429, 502, 503, 504]);
}

#[test]
fn a_collector_can_name_the_pause() {
    let kind = b"type.googleapis.com/google.rpc.RetryInfo";
    let details = [&[0x1a, 48, 0x0a, 40][..], kind, &[0x12, 4, 0x0a, 2, 0x08, 30]].concat();
    let status = tonic::Status::with_details(Code::ResourceExhausted, "", details.into());
    assert_eq!(Failure::of_grpc(&status).retry, Some(Duration::from_secs(30)));
    let pause = |text: &str| {
        let headers = HeaderMap::from_iter([(RETRY_AFTER, text.parse().unwrap())]);
        Failure::of_http(StatusCode::TOO_MANY_REQUESTS, &headers, b"").retry.unwrap().as_secs()
    };
    assert_eq!([pause("7"), pause("soon"), pause("Thu, 01 Jan 1970 00:00:00 GMT")], [7, 0, 0]);
    assert!(pause("Fri, 01 Jan 2100 00:00:00 GMT") > 86_400);
}
