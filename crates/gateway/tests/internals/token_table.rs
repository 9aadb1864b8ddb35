//! Which agent tokens the table keeps and replaces.

use std::sync::Arc;

use futures_util::FutureExt;
use knhk_mesh_gateway::Code;

use super::token_rights::TokenRights;
use super::tokens::{MAX_TOKENS, Tokens};

#[tokio::test]
async fn a_session_replaces_the_token_of_one_that_has_disconnected() {
    let tokens = Tokens::default();
    let create = || tokens.create("coder".into(), TokenRights::reader(), None, true).unwrap();
    let (starting, _) = create();
    let (dead, token) = create();
    // A connection waits for this for as long as it is open.
    assert!(token.ended().now_or_never().is_none());
    create();
    assert_eq!(tokens.find(&dead).unwrap_err().kind(), Code::Unauthorized);
    assert!(tokens.find(&starting).unwrap().is_some());
}

#[test]
fn a_token_that_seems_to_have_expired_is_kept_until_its_place_is_needed() {
    let tokens = Tokens::default();
    let create =
        |ttl_ms| tokens.create("coder".into(), TokenRights::reader(), ttl_ms, false).unwrap();
    let (secret, expired) = create(Some(0));
    let is_kept = || Arc::strong_count(&expired) > 1;
    (1..MAX_TOKENS).for_each(|_| drop(create(None)));
    assert!(is_kept() && tokens.find(&secret).is_err());
    create(None);
    assert!(!is_kept());
    assert_eq!(tokens.list().unwrap().len(), MAX_TOKENS);
}
