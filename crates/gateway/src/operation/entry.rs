//! A type-erased operation, so that one table can hold all of them.

use futures_util::future::BoxFuture;
use hyper::StatusCode;
use schemars::SchemaGenerator;
use serde_json::Value;

use super::{
    Answer, Arguments, Authority, Caller, Context, Head, HeadBuilder, Headers, Operation, Origin,
    Reply, Route,
};
use crate::error::{Code, Error};
use crate::state::Served;

/// A request for an operation, from either transport.
pub(crate) struct Incoming {
    pub(crate) arguments: Arguments,
    pub(crate) headers: Headers,
    pub(crate) origin: Origin,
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
    /// The name of what it [needs](super::Needs).
    pub(crate) right: &'static str,
    decode: fn(&mut Arguments, &Authority) -> Result<Handler, Error>,
    pub(crate) errors: fn() -> Vec<Code>,
    pub(crate) describe_request: fn() -> Value,
    pub(crate) describe_answer: fn(&mut SchemaGenerator) -> Value,
}

impl Entry {
    pub(crate) fn of<O: Operation>() -> Self {
        Entry {
            route: O::ROUTE,
            right: O::NEEDS.name(),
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
        let Incoming { mut arguments, mut headers, origin } = incoming;
        let head = HeadBuilder::new(route, &arguments.query);
        let (caller, may) = admit(route, &mut arguments, &served, origin)?;
        let handler = (self.decode)(&mut arguments, &may)?;
        arguments.refuse_unknown()?;
        headers.check_for(route)?;
        let context = Context { served, caller, may, headers, answer: head.clone() };
        let error = match handler(context).await {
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
fn decode<O: Operation>(arguments: &mut Arguments, may: &Authority) -> Result<Handler, Error> {
    O::NEEDS.admit(may)?;
    let operation = O::decode(arguments)?;
    O::NEEDS.check(&operation, may)?;
    Ok(Box::new(|context| Box::pin(async { operation.run(context).await.map(Answer::into_reply) })))
}

/// Takes the parameters that all routes have, and finds out what the request may do. A token fixes
/// the agent.
fn admit(
    route: &Route,
    arguments: &mut Arguments,
    served: &Served,
    origin: Origin,
) -> Result<(Caller, Authority), Error> {
    if route.has_optional_body && arguments.body.is_empty() {
        arguments.body = "{}".into();
    }
    if !route.has_node {
        // These operations have always ignored their query.
        arguments.query.clear();
    }
    let mut caller = Caller::take(arguments)?;
    // A request to a node that does not run fails later, with the cause.
    let pass = served.nodes.host(caller.node).map(|host| host.node.rights()).unwrap_or_default();
    let may = Authority { origin, pass };
    if let Some(token) = may.token() {
        token.check()?;
        may.name(caller.agent.get_or_insert_with(|| token.agent.clone()))?;
    }
    Ok((caller, may))
}
