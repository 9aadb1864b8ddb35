//! The interface on a TCP port of 127.0.0.1. Every user of the machine can connect there, and so
//! can every web site in a browser, so each request is checked (ADR 0053).
//!
//! Programs can be given a port and a token that survive a restart. The page never uses them: it
//! stays on a random port, with a new token for each start.

use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::{HeaderValue, Method, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use futures_util::future::{BoxFuture, OptionFuture};
use http_body_util::{BodyExt, Limited};
use subtle::ConstantTimeEq;
use tokio::net::TcpListener;
use tokio::time::timeout;

use super::refusals::Peer;
use super::{Accepted, http};
use crate::error::{Code, Error, MAX_BODY};
use crate::operation::Operation;
use crate::operations::{Ask, PutFile, PutPayload};
use crate::proxy::CALL_PATH;
use crate::state::Served;
use crate::types::Access;

/// How long an answer may take, besides the time that the request is meant to wait.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(7);

/// A port on 127.0.0.1 and its token.
pub struct Loopback {
    listener: TcpListener,
    /// The port for programs, if it is not that of the page.
    fixed: Option<TcpListener>,
    /// The checks for the page's port.
    gate: Gate,
    access: Access,
}

/// The `Host` and the bearer tokens that one port accepts.
#[derive(Clone)]
pub(super) struct Gate {
    address: String,
    tokens: Vec<String>,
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
        // The token is in the fragment, which browsers never send.
        let url = format!("http://{address}/#token={token}");
        let gate = Gate { address: address.clone(), tokens: vec![token.clone()] };
        Ok(Loopback { listener, fixed: None, gate, access: Access { url, address, token } })
    }

    /// Serves programs at `listener` as well, and names it as the address. It does not serve the
    /// page.
    ///
    /// # Errors
    /// The address of `listener` is not 127.0.0.1.
    pub fn with_port(mut self, listener: TcpListener) -> io::Result<Self> {
        let address = listener.local_addr()?;
        if address.ip() != Ipv4Addr::LOCALHOST {
            let message = format!("{address} is not a port of 127.0.0.1");
            return Err(io::Error::new(io::ErrorKind::InvalidInput, message));
        }
        self.access.address = address.to_string();
        self.fixed = Some(listener);
        Ok(self)
    }

    /// Accepts `token` as well, and names it as the token. The address of the page, which stays in
    /// the history of a browser, does not contain it.
    #[must_use]
    pub fn with_token(mut self, token: Token) -> Self {
        self.gate.tokens.push(token.0.clone());
        self.access.token = token.0;
        self
    }

    /// Its address and its token.
    #[must_use]
    pub fn access(&self) -> &Access {
        &self.access
    }

    /// Answers requests. Dropping the future closes all connections.
    pub async fn serve(self, served: Served) {
        self.serve_boxed(served).await;
    }

    /// Boxed, so that the server is compiled in this crate and not in its caller.
    fn serve_boxed(self, served: Served) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let Loopback { listener, fixed, gate, access } = self;
            let page = http::router(super::page::files(), &served);
            let fixed_port = fixed.map(|listener| {
                let router = http::router(Router::new().route("/", get(no_page)), &served);
                serve_at(
                    listener,
                    router,
                    Gate { address: access.address, ..gate.clone() },
                    &served,
                )
            });
            tokio::join!(serve_at(listener, page, gate, &served), OptionFuture::from(fixed_port));
        })
    }
}

/// A token that is too long to be guessed.
pub struct Token(String);

impl Token {
    /// Returns `None` unless `text` has 16 to 256 characters of ASCII, and no spaces.
    #[must_use]
    pub fn new(text: &str) -> Option<Token> {
        let is_token =
            (16..=256).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_graphic());
        is_token.then(|| Token(text.into()))
    }
}

async fn no_page() -> Error {
    let help = "open the address that `knhk-mesh page` prints";
    Error::with_code(Code::NoSuchPath, "the page is not served on a fixed port", help)
}

async fn serve_at(listener: TcpListener, router: Router, gate: Gate, served: &Served) {
    let gate = Arc::new(gate);
    let state = Arc::new((Arc::clone(&gate), served.clone()));
    let router = router.layer(middleware::from_fn_with_state(state, guard));
    let accept = || async {
        let (stream, address) = listener.accept().await?;
        // A failure only delays events.
        let _ = stream.set_nodelay(true);
        Ok(Accepted { stream: Box::new(stream), peer: Peer::Loopback(address) })
    };
    super::serve_connections(super::sockets(accept), router, served.clone(), Some(gate)).await;
}

async fn guard(
    State(state): State<Arc<(Arc<Gate>, Served)>>,
    request: Request,
    next: Next,
) -> Response {
    let (gate, served) = &*state;
    let allowed = gate.check(&request, served);
    let (parts, body) = request.into_parts();
    let limit = http::headers(&parts, false).wait_limit().saturating_add(RESPONSE_TIMEOUT);
    // A question has a time limit of its own.
    let is_question = Ask::ROUTE.matches(parts.uri.path());
    let limit = if is_question { Duration::MAX } else { limit };
    // The body is always read. Otherwise TCP resets the connection, and the answer can get lost.
    let answer = if let Err(refusal) = allowed {
        let mut body = Limited::new(body, MAX_BODY);
        let discard = async { while let Some(Ok(_)) = body.frame().await {} };
        let _ = timeout(RESPONSE_TIMEOUT, discard).await;
        Err(refusal)
    } else if parts.uri.path().starts_with(CALL_PATH)
        || (PutFile::ROUTE.matches(parts.uri.path()) && parts.method != Method::DELETE)
        || PutPayload::ROUTE.matches(parts.uri.path())
    {
        // Calls and file transfers have no size or time limit.
        Ok(next.run(Request::from_parts(parts, body)).await)
    } else {
        let answer = timeout(limit, async {
            let body = http::read_body(body).await?;
            Ok(next.run(Request::from_parts(parts, body.into())).await)
        });
        answer.await.unwrap_or_else(|_| {
            let help = "a write may still happen: repeat it only under the same Idempotency-Key; \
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

impl Gate {
    /// Whether `token` is one of the node's.
    pub(super) fn accepts(&self, token: &str) -> bool {
        self.tokens.iter().any(|own| token.as_bytes().ct_eq(own.as_bytes()).into())
    }

    fn check(&self, request: &Request, served: &Served) -> Result<(), Error> {
        let headers = request.headers();
        let text = |name| headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or("");
        let host = text(header::HOST);
        // Guards against DNS rebinding: any other name may be a web site's that resolves to
        // 127.0.0.1.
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
        let token = http::bearer(headers);
        let has_token = self.accepts(token)
            || served.freeze_token.is(token)
            || served.tokens.find(token)?.is_some();
        // The other paths are the files of the page, which are the same at every node.
        if has_token || !request.uri().path().starts_with("/v1/") {
            return Ok(());
        }
        let help = "send `Authorization: Bearer TOKEN`; the file `token` in the data folder has \
                    it, and each start makes a new one unless `http.token_file` is set";
        Err(Error::with_code(Code::Unauthorized, "the token is missing or wrong", help))
    }
}
