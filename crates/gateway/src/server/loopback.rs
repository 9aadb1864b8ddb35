//! The interface on a TCP port of 127.0.0.1. Every user of the machine can connect there, and so
//! can every web site in a browser, so each request is checked (ADR 0053).

use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Request, State};
use axum::http::{HeaderValue, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use http_body_util::{BodyExt, Limited};
use subtle::ConstantTimeEq;
use tokio::net::TcpListener;
use tokio::time::timeout;

use super::http;
use crate::error::{Code, Error, MAX_BODY};
use crate::operation::Operation;
use crate::operations::Ask;
use crate::state::Served;
use crate::types::Access;

/// How long an answer may take, besides the time that the request is meant to wait.
const ANSWER_WITHIN: Duration = Duration::from_secs(7);

/// A port on 127.0.0.1 and its token.
pub struct Loopback {
    listener: TcpListener,
    access: Arc<Access>,
}

impl Loopback {
    /// Listens on a free port, and makes a new token. On a fixed port, another user could leave a
    /// service worker in the browser while the node is down, which would read the next token.
    ///
    /// # Errors
    /// The system has no port or no random numbers.
    pub async fn bind() -> io::Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let address = listener.local_addr()?.to_string();
        let secret = knhk_mesh::key_file::fresh_id().map_err(io::Error::other)?;
        let token = data_encoding::HEXLOWER.encode(&secret);
        // A browser sends the fragment to nobody.
        let url = format!("http://{address}/#token={token}");
        Ok(Loopback { listener, access: Arc::new(Access { url, address, token }) })
    }

    /// Its address and its token.
    #[must_use]
    pub fn access(&self) -> &Access {
        &self.access
    }

    /// Answers requests. Dropping the future closes all connections.
    pub async fn serve(self, served: Served) {
        let router =
            http::router(&served).layer(middleware::from_fn_with_state(self.access, guard));
        let accept = || async {
            let (stream, _) = self.listener.accept().await?;
            // Without it, an event only arrives later.
            let _ = stream.set_nodelay(true);
            Ok(stream)
        };
        super::serve_connections(accept, router, served, false).await;
    }
}

async fn guard(State(access): State<Arc<Access>>, request: Request, next: Next) -> Response {
    let allowed = access.check(&request);
    let (parts, body) = request.into_parts();
    let limit = http::headers(&parts, false).patience().saturating_add(ANSWER_WITHIN);
    // A question has a time limit of its own.
    let is_question = Ask::ROUTE.matches(parts.uri.path());
    let limit = if is_question { Duration::MAX } else { limit };
    // The body is always read. Otherwise TCP resets the connection, and the answer can get lost.
    let answer = if let Err(refusal) = allowed {
        let mut body = Limited::new(body, MAX_BODY);
        let discard = async { while let Some(Ok(_)) = body.frame().await {} };
        let _ = timeout(ANSWER_WITHIN, discard).await;
        Err(refusal)
    } else {
        let answer = timeout(limit, async {
            let body = http::read_body(body).await?;
            Ok(next.run(Request::from_parts(parts, body.into())).await)
        });
        answer.await.unwrap_or_else(|_| {
            let help = "a write may still happen: read the value before you repeat it; \
                        `knhk-mesh status` shows whether the node is ready";
            Err(Error::with_code(Code::Timeout, format!("no answer within {limit:?}"), help))
        })
    };
    let mut answer = answer.into_response();
    let headers = answer.headers_mut();
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    answer
}

impl Access {
    fn check(&self, request: &Request) -> Result<(), Error> {
        let headers = request.headers();
        let text = |name| headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or("");
        let host = text(header::HOST);
        // Any other name may belong to a web site that resolves it to 127.0.0.1.
        let is_own_host = host.to_ascii_lowercase().replace("localhost", "127.0.0.1")
            == self.address
            && headers.get_all(header::HOST).iter().count() == 1
            && request.uri().authority().is_none_or(|authority| authority == host);
        let origin = format!("http://{host}");
        if !is_own_host || headers.get_all(header::ORIGIN).iter().any(|given| *given != origin) {
            let help =
                "use the address that `knhk-mesh page` prints, and the same port in a tunnel";
            return Err(Error::with_code(
                Code::Denied,
                "the Host or Origin is not that of this node",
                help,
            ));
        }
        let (scheme, token) = text(header::AUTHORIZATION).split_once(' ').unwrap_or_default();
        let has_token = scheme.eq_ignore_ascii_case("bearer")
            && bool::from(token.as_bytes().ct_eq(self.token.as_bytes()));
        // The other paths are the files of the page, which are the same at every node.
        if has_token || !request.uri().path().starts_with("/v1/") {
            return Ok(());
        }
        let help = "send `Authorization: Bearer TOKEN`; each start of the node makes a new token, \
                    which `knhk-mesh page` prints";
        Err(Error::with_code(Code::Unauthorized, "the token is missing or wrong", help))
    }
}
