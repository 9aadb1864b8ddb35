//! What programs can read from an error.

use axum::response::IntoResponse;
use knhk_mesh::{ClaimError, Rights, Stopped, Verb, WriteError};
use knhk_mesh_gateway::{Code, Error};

/// The status, the code and any `Retry-After` with which a client gets `error`.
fn answer(error: impl Into<Error>) -> String {
    let error: Error = error.into();
    let response = error.clone().into_response();
    let start = format!("{} {}", response.status().as_u16(), error.kind());
    match response.headers().get("retry-after") {
        Some(seconds) => format!("{start}, retry after {}", seconds.to_str().unwrap()),
        None => start,
    }
}

#[test]
fn catching_up_is_a_field() {
    let mut error = Error::catching_up();
    assert_eq!(error.kind(), Code::Busy);
    assert!(error.details.contains_key("retry_after_ms"));

    error.message = "other words".into();
    assert!(error.is_catching_up());
    assert!(!Error::new("busy", "too many requests", "").is_catching_up());
}

#[test]
fn a_refused_write_has_the_status_and_the_code_of_its_cause() {
    for (error, expected) in [
        (WriteError::QuotaExceeded { slots: 8, max_value: 64, returning: 0 }, "409 quota_exceeded"),
        (WriteError::AgentShare { held: 4, slots: 8 }, "409 quota_exceeded"),
        (WriteError::Busy { waiting: 100 }, "429 busy, retry after 1"),
        (WriteError::OutboxFull { waiting: 100 }, "429 busy, retry after 5"),
        (WriteError::WrongClock { ahead_ms: 90_000 }, "409 wrong_clock"),
        (WriteError::NoReceiver, "404 not_found"),
        (WriteError::Left, "409 left"),
        (WriteError::Convicted, "403 denied"),
        (WriteError::KeyInUse, "409 key_in_use"),
        (WriteError::Stopped, "409 unreachable"),
    ] {
        assert_eq!(answer(error.clone()), expected, "{error:?}");
    }
}

#[test]
fn a_refused_claim_has_the_status_and_the_code_of_its_cause() {
    for (error, expected) in [
        (ClaimError::Busy, "429 busy, retry after 5"),
        (ClaimError::FetchingWrites, "429 busy, retry after 1"),
        (ClaimError::Unavailable, "409 no_majority, retry after 1"),
        (ClaimError::NoRegionLeaders, "409 conflict"),
        (ClaimError::Full, "409 quota_exceeded"),
        (ClaimError::NotRevocable, "403 denied"),
        (ClaimError::Stopped(Stopped), "409 unreachable"),
    ] {
        assert_eq!(answer(error.clone()), expected, "{error:?}");
    }
}

#[test]
fn a_missing_right_and_the_offset_of_a_clock_are_fields() {
    let missing = |verb| Rights::none().require(verb, "plan").unwrap_err();

    let write = Error::from(WriteError::from(missing(Verb::Write)));
    assert_eq!((write.kind(), write.details["right"].as_str()), (Code::Denied, Some("write:plan")));
    let claim = Error::from(ClaimError::from(missing(Verb::Claim)));
    assert_eq!((claim.kind(), claim.details["right"].as_str()), (Code::Denied, Some("claim:plan")));

    let clock = Error::from(WriteError::WrongClock { ahead_ms: -90_000 });
    assert_eq!(clock.details["ahead_ms"], -90_000);
}

#[test]
fn a_code_of_a_later_release_is_a_permanent_failure_that_keeps_its_text() {
    let error = Error::new("moon_phase", "the moon is full", "wait");
    assert_eq!((error.kind(), error.is_transient()), (Code::Failed, false));
    assert_eq!((&*error.code, &*error.to_string()), ("moon_phase", "the moon is full"));

    assert!(Error::from(ClaimError::Unavailable).is_transient());
}
