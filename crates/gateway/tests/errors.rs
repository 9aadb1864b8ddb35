//! What programs can read from an error.

use knhk_mesh_gateway::{Code, Error};

#[test]
fn catching_up_is_a_field_and_keeps_the_text_of_release_0_1_5() {
    let mut error = Error::catching_up();
    assert_eq!(error.kind(), Code::Busy);
    assert!(error.details.contains_key("retry_after_ms"));

    // The commands of that release look for this.
    assert!(error.message.contains("has just started"));

    error.message = "other words".into();
    assert!(error.is_catching_up());

    // Its nodes send only this.
    let message = "this node has just started, and is still fetching what it has missed";
    assert!(Error::new("busy", message, "").is_catching_up());
    assert!(!Error::new("busy", "too many requests", "").is_catching_up());
}
