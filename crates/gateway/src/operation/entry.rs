//! A type-erased operation, so that one table can hold all of them.

use futures_util::future::BoxFuture;
use hyper::StatusCode;
use schemars::SchemaGenerator;
use serde_json::Value;

use super::{
    Answer, Arguments, Caller, Context, Head, HeadBuilder, Headers, Operation, Reply, Route,
};
use crate::error::{Code, Error};
use crate::state::Served;

/// A request for an operation, from either transport.
pub(crate) struct Incoming {
    pub(crate) arguments: Arguments,
    pub(crate) headers: Headers,
    /// Whether it arrived on the socket, which only the owner of the node can open.
    pub(crate) is_from_owner: bool,
}

/// An error, and the status with which it is answered.
pub(crate) struct Refusal {
    pub(crate) status: StatusCode,
    pub(crate) error: Error,
}

impl From<Error> for Refusal {
    fn from(error: Error) -> Self {
        Refusal { status: error.kind().status(), error }
    }
}

/// A handler that is running.
type Running = BoxFuture<'static, Result<Reply, Error>>;

/// The handler of a decoded operation.
type Handler = Box<dyn FnOnce(Context) -> Running + Send>;

/// A row in the table of operations.
#[derive(Clone)]
pub(crate) struct Entry {
    pub(crate) route: Route,
    decode: fn(&mut Arguments) -> Result<Handler, Error>,
    pub(crate) errors: fn() -> Vec<Code>,
    pub(crate) describe_request: fn() -> Value,
    pub(crate) describe_answer: fn(&mut SchemaGenerator) -> Value,
}

impl Entry {
    pub(crate) fn of<O: Operation>() -> Self {
        Entry {
            route: O::ROUTE,
            decode: decode::<O>,
            errors: O::errors,
            describe_request: O::describe,
            describe_answer: O::Answer::describe,
        }
    }

    /// Checks and decodes a request, and runs its handler.
    pub(crate) async fn run(
        &self,
        served: Served,
        incoming: Incoming,
    ) -> Result<(Head, Reply), Refusal> {
        let route = &self.route;
        let Incoming { mut arguments, mut headers, is_from_owner } = incoming;
        let head = HeadBuilder::new(route, &arguments.query);
        let caller = admit(route, &mut arguments, is_from_owner)?;
        let handler = (self.decode)(&mut arguments)?;
        arguments.refuse_unknown()?;
        headers.check_for(route)?;
        let error = match handler(Context { served, caller, headers, answer: head.clone() }).await {
            Ok(reply) => return Ok((head.finish(), reply)),
            Err(error) => error,
        };
        let code = error.kind();
        // This lets every test check that the declaration is true.
        debug_assert!(
            Code::OF_ANY_REQUEST.contains(&code) || (self.errors)().contains(&code),
            "{} does not declare the error {code}",
            route.id
        );
        let is_conflict = route.selects_nodes && code == Code::Usage;
        let status = if is_conflict { StatusCode::CONFLICT } else { code.status() };
        Err(Refusal { status, error })
    }
}

/// The only part of a request's path that is compiled once for each operation.
fn decode<O: Operation>(arguments: &mut Arguments) -> Result<Handler, Error> {
    let operation = O::decode(arguments)?;
    Ok(Box::new(|context| Box::pin(async { operation.run(context).await.map(Answer::into_reply) })))
}

/// Checks that the client may use `route`, and takes the parameters that all routes have.
fn admit(route: &Route, arguments: &mut Arguments, is_from_owner: bool) -> Result<Caller, Error> {
    if route.is_socket_only && !is_from_owner {
        let message = "this operation is only available on the node's socket";
        let help = "use the command line, or control.sock in the data folder";
        return Err(Error::with_code(Code::Denied, message, help));
    }
    if route.has_optional_body && arguments.body.is_empty() {
        arguments.body = "{}".into();
    }
    if !route.has_node {
        // These operations have always ignored their query.
        arguments.query.clear();
    }
    Caller::take(arguments)
}
