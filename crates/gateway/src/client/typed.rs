//! Typed calls: each operation's declaration gives the type of its answer.

use std::marker::PhantomData;

use knhk_mesh::TraceContext;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{Client, Events, Request};
use crate::error::{Code, Error};
use crate::operation::{Operation, Scope, Streamed};

/// # Operations
///
/// # Cancel safety
///
/// If the future of a call is dropped, the node may still carry out the request. A long
/// connection stays open, and any other one is closed.
impl Client {
    /// Sends later operations to the node with this number in `knhk-mesh dev`.
    #[must_use]
    pub fn at_node(mut self, number: usize) -> Self {
        self.caller.node = number;
        self
    }

    /// Lets later operations use this scope.
    #[must_use]
    pub fn in_scope(mut self, scope: Scope) -> Self {
        self.caller.scope = scope;
        self
    }

    /// Makes later operations in the name of this agent, or of the node itself if it is `None`.
    #[must_use]
    pub fn as_agent(mut self, agent: Option<&str>) -> Self {
        self.caller.agent = agent.map(Into::into);
        self
    }

    /// Lets later messages, questions, new tasks and writes continue this trace, or none.
    #[must_use]
    pub fn in_trace(mut self, parent: Option<TraceContext>) -> Self {
        self.trace = parent;
        self
    }

    /// Sends the next operation under this idempotency key. If its answer is lost, it can be sent
    /// again under the same key, and counts once. [`Operation::counts_once`] says for which
    /// operations this holds.
    pub fn once(&mut self, key: &str) -> &mut Self {
        self.next_headers.push(("idempotency-key", key.into()));
        self
    }

    /// Lets the next operation on a key fail with [`Code::PreconditionFailed`], unless the value
    /// at this node has this [version](Json::etag), or with `*` any.
    pub fn if_match(&mut self, etag: &str) -> &mut Self {
        self.next_headers.push(("if-match", etag.into()));
        self
    }

    /// Does the opposite of [`Client::if_match`]. With `*`, a write only creates a value.
    pub fn if_none_match(&mut self, etag: &str) -> &mut Self {
        self.next_headers.push(("if-none-match", etag.into()));
        self
    }

    /// Lets the next watch or subscription go on after the event with this
    /// [id](EventStream::last_id). If the node cannot do that exactly, the first event reports a
    /// gap.
    #[must_use]
    pub fn resume(mut self, last_id: &str) -> Self {
        self.next_headers.push(("last-event-id", last_id.into()));
        self
    }

    fn prepare(&mut self, request: Request) -> Request {
        let request = request.with_caller(&self.caller);
        self.next_headers.extend(self.trace.map(|parent| ("traceparent", parent.to_string())));
        self.next_headers
            .drain(..)
            .fold(request, |request, (name, value)| request.header(name, &value))
    }

    /// Sends an operation and returns its answer.
    ///
    /// # Errors
    ///
    /// Returns the error that the node answered; [`Operation::errors`] lists its codes. After
    /// [`Code::Unreachable`], the node may have carried out the request.
    pub async fn call<O>(&mut self, operation: O) -> Result<O::Answer, Error>
    where
        O: Operation<Answer: Serialize + DeserializeOwned>,
    {
        self.call_json(operation).await?.parse()
    }

    /// Like [`Client::call`], but keeps the answer as the node wrote it. A node of a later release
    /// may send fields that the type of the answer lacks.
    ///
    /// # Errors
    ///
    /// The errors are those of [`Client::call`].
    pub async fn call_json<O>(&mut self, operation: O) -> Result<Json<O::Answer>, Error>
    where
        O: Operation<Answer: Serialize>,
    {
        self.call_request(Request::for_operation(operation)).await.map(Json::cast)
    }

    /// Like [`Client::call_json`], for a request of [`Request::for_operation`]. [`Json::cast`]
    /// gives the answer its type.
    ///
    /// # Errors
    ///
    /// The errors are those of [`Client::call`].
    pub async fn call_request(&mut self, request: Request) -> Result<Json<()>, Error> {
        let request = self.prepare(request);
        let (headers, text) = self.exchange(request).await?;
        Ok(Json { headers, ..Json::new(text) })
    }

    /// Sends an operation that answers with events. The stream consumes this client.
    ///
    /// # Errors
    ///
    /// The errors are those of [`Client::call`].
    pub async fn stream<O, T>(mut self, operation: O) -> Result<EventStream<T>, Error>
    where
        O: Operation<Answer = Streamed<T>>,
    {
        let request = self.prepare(Request::for_operation(operation));
        Ok(EventStream { events: self.events(request).await?, of: PhantomData })
    }
}

/// The raw JSON of a `T`, as the node sent it.
#[derive(Clone, Debug)]
pub struct Json<T> {
    text: String,
    /// The lines with the headers of the answer.
    headers: String,
    of: PhantomData<fn() -> T>,
}

impl<T> Json<T> {
    pub(super) fn new(text: String) -> Self {
        Json { text, headers: String::new(), of: PhantomData }
    }

    /// Treats the same JSON as a `U`. Nothing is checked before [`Json::parse`].
    #[must_use]
    pub fn cast<U>(self) -> Json<U> {
        Json { text: self.text, headers: self.headers, of: PhantomData }
    }

    fn header(&self, name: &str) -> Option<&str> {
        self.headers.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
    }

    /// Returns the version of the value of a key, for [`Client::if_match`].
    #[must_use]
    pub fn etag(&self) -> Option<&str> {
        self.header("etag")
    }

    /// If a list has a next page, returns the parameter `after` for it.
    #[must_use]
    pub fn next_page(&self) -> Option<String> {
        let (_, query) = self.header("link")?.split_once('>')?.0.split_once('?')?;
        let after = form_urlencoded::parse(query.as_bytes()).find(|(name, _)| name == "after");
        Some(after?.1.into_owned())
    }

    /// Returns the JSON, which is one line.
    #[must_use]
    pub fn text(&self) -> &str {
        &self.text
    }
}

impl<T: DeserializeOwned> Json<T> {
    /// Reads the value.
    ///
    /// # Errors
    ///
    /// Returns [`Code::Protocol`] if the node wrote something else than a `T`.
    pub fn parse(&self) -> Result<T, Error> {
        serde_json::from_str(&self.text).map_err(|error| {
            Error::with_code(Code::Protocol, error, "use the same version of knhk-mesh as the node")
        })
    }
}

/// The events of a watch or a subscription. Dropping the stream ends it.
#[derive(Debug)]
pub struct EventStream<T> {
    events: Events,
    of: PhantomData<fn() -> T>,
}

impl<T> EventStream<T> {
    /// Returns the id from which another stream can [resume](Client::resume) this one, as far as
    /// [`EventStream::next`] has read.
    #[must_use]
    pub fn last_id(&self) -> Option<&str> {
        self.events.last_id()
    }

    /// Waits for the next event. If the future is dropped, no event is lost.
    ///
    /// # Errors
    ///
    /// Returns [`Code::Unreachable`] if the node has stopped.
    pub async fn next(&mut self) -> Result<Json<T>, Error> {
        self.events.next().await.map(Json::new)
    }
}
