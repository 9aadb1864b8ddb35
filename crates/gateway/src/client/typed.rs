//! Calls of operations, with the types that their declarations give.

use std::marker::PhantomData;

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
        let request = Request::of(operation, &self.caller);
        self.ask(request).await.map(Json::new)
    }

    /// Sends an operation that answers with events. The stream takes over this client.
    ///
    /// # Errors
    ///
    /// The errors are those of [`Client::call`].
    pub async fn stream<O, T>(mut self, operation: O) -> Result<EventStream<T>, Error>
    where
        O: Operation<Answer = Streamed<T>>,
    {
        let request = Request::of(operation, &self.caller);
        Ok(EventStream { events: self.events(request).await?, of: PhantomData })
    }
}

/// A `T` as the node wrote it.
#[derive(Clone, Debug)]
pub struct Json<T> {
    text: String,
    of: PhantomData<fn() -> T>,
}

impl<T> Json<T> {
    fn new(text: String) -> Self {
        Json { text, of: PhantomData }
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
    /// Waits for the next event. If the future is dropped, no event is lost.
    ///
    /// # Errors
    ///
    /// Returns [`Code::Unreachable`] if the node has stopped.
    pub async fn next(&mut self) -> Result<Json<T>, Error> {
        self.events.next().await.map(Json::new)
    }
}
