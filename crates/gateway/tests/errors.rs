//! What programs can read from an error.

use knhk_mesh_gateway::{Code, Error};

#[test]
fn catching_up_is_a_field() {
    let mut error = Error::catching_up();
    assert_eq!(error.kind(), Code::Busy);
    assert!(error.details.contains_key("retry_after_ms"));

    error.message = "other words".into();
    assert!(error.is_catching_up());
    assert!(!Error::new("busy", "too many requests", "").is_catching_up());
}
