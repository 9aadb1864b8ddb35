//! Tells whether a call only subscribes to events. Its stream may rightly be idle for hours, and
//! is no work for the server, so it holds no slot.

use std::sync::Arc;

use axum::body::Body;
use http_body_util::BodyExt;
use hyper::header::CONTENT_TYPE;
use hyper::{HeaderMap, Method, Request};
use parking_lot::Mutex;
use serde::Deserialize;
use serde::de::IgnoredAny;

/// The JSON-RPC methods of A2A 1.0, A2A 0.3 and MCP that subscribe.
const METHODS: [&str; 3] = ["SubscribeToTask", "tasks/resubscribe", "subscriptions/listen"];
/// A request with a longer body is no subscription.
const MAX_BODY: usize = 16 << 10;

pub(super) enum Subscription {
    /// The method or the path says so.
    Certain,
    /// It depends on the body, of which this has the beginning.
    ByBody(Arc<Mutex<Vec<u8>>>),
}

impl Subscription {
    /// Watches `request` on its way to the server.
    pub(super) fn watch(request: Request<Body>) -> (Request<Body>, Subscription) {
        if request.method() == Method::GET || request.uri().path().ends_with(":subscribe") {
            return (request, Subscription::Certain);
        }

        let start = Arc::new(Mutex::new(Vec::new()));
        let seen = Arc::clone(&start);
        let request = request.map(|body| {
            Body::new(body.inspect_frame(move |frame| {
                let (mut seen, data) = (seen.lock(), frame.data_ref().map_or(&[][..], |it| it));
                let left = MAX_BODY - seen.len();
                seen.extend_from_slice(&data[..data.len().min(left)]);
            }))
        });
        (request, Subscription::ByBody(start))
    }

    /// Whether the response with these headers is the stream of a subscription.
    pub(super) fn has_begun(&self, response: &HeaderMap) -> bool {
        /// With other fields, it could be a call of a model whose server ignores `method`.
        #[derive(Deserialize)]
        #[serde(deny_unknown_fields)]
        struct Call {
            method: String,
            #[serde(rename = "jsonrpc")]
            _version: Option<IgnoredAny>,
            #[serde(rename = "id")]
            _id: Option<IgnoredAny>,
            #[serde(rename = "params")]
            _params: Option<IgnoredAny>,
        }

        let media_type = response.get(CONTENT_TYPE).and_then(|value| value.to_str().ok());
        if !media_type.unwrap_or_default().to_ascii_lowercase().starts_with("text/event-stream") {
            return false;
        }
        match self {
            Subscription::Certain => true,
            Subscription::ByBody(body) => serde_json::from_slice::<Call>(&body.lock())
                .is_ok_and(|call| METHODS.contains(&call.method.as_str())),
        }
    }
}
