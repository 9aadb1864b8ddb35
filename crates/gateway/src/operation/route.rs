//! The route of an operation: its method, its path, and flags that tell the server how to handle
//! it.

use hyper::Method;
use serde_json::{Map, Value, json};

use super::arguments::Parameter;
use crate::error::Code;

/// A method and a path, with flags. The builder methods below document the flags.
#[derive(Clone, Debug)]
pub struct Route {
    pub(crate) method: Method,
    /// The path in the syntax of axum. Only its last part can be a parameter.
    pub(crate) path: &'static str,
    pub(crate) id: &'static str,
    pub(crate) summary: &'static str,
    pub(crate) has_node: bool,
    pub(crate) has_scope: bool,
    pub(crate) has_agent: bool,
    pub(crate) waits: bool,
    pub(crate) has_own_timeout: bool,
    pub(crate) counts_once: bool,
    pub(crate) persists_key: bool,
    pub(crate) is_conditional: bool,
    pub(crate) resumes: bool,
    pub(crate) is_paged: bool,
    pub(crate) has_optional_body: bool,
    pub(crate) selects_nodes: bool,
    pub(crate) transfers: bool,
    pub(crate) is_traced: bool,
}

impl Route {
    const fn new(method: Method, path: &'static str) -> Self {
        Route {
            method,
            path,
            id: "",
            summary: "",
            has_node: true,
            has_scope: false,
            has_agent: false,
            waits: false,
            has_own_timeout: false,
            counts_once: false,
            persists_key: false,
            is_conditional: false,
            resumes: false,
            is_paged: false,
            has_optional_body: false,
            selects_nodes: false,
            transfers: false,
            is_traced: false,
        }
    }

    pub(crate) const fn get(path: &'static str) -> Self {
        Route::new(Method::GET, path)
    }

    pub(crate) const fn put(path: &'static str) -> Self {
        Route::new(Method::PUT, path)
    }

    pub(crate) const fn post(path: &'static str) -> Self {
        Route::new(Method::POST, path)
    }

    pub(crate) const fn delete(path: &'static str) -> Self {
        Route::new(Method::DELETE, path)
    }

    pub(crate) const fn named(mut self, id: &'static str, summary: &'static str) -> Self {
        self.id = id;
        self.summary = summary.trim_ascii();
        self
    }

    /// The operation is about the whole process, and not about one of its nodes.
    pub(crate) const fn without_node(mut self) -> Self {
        self.has_node = false;
        self
    }

    /// The parameter `scope` has an effect.
    pub(crate) const fn in_scope(mut self) -> Self {
        self.has_scope = true;
        self
    }

    /// The parameter `agent` has an effect.
    pub(crate) const fn by_agent(mut self) -> Self {
        self.has_agent = true;
        self
    }

    /// The operation waits for as long as the client asks it to.
    pub(crate) const fn waits(mut self) -> Self {
        self.waits = true;
        self
    }

    /// The operation waits for as long as its parameter `timeout_ms` says, whatever its headers.
    pub(crate) const fn waits_until_timeout(mut self) -> Self {
        self.has_own_timeout = true;
        self.waits()
    }

    /// The operation is idempotent under an `Idempotency-Key`, also across restarts. The handler
    /// must make its single write through `Call::node`.
    pub(crate) const fn once(mut self) -> Self {
        self.persists_key = true;
        self.once_until_restart()
    }

    /// Like [`Route::once`], but the node forgets the key when it stops.
    pub(crate) const fn once_until_restart(mut self) -> Self {
        self.counts_once = true;
        self.traced()
    }

    /// The operation continues the trace of the header `traceparent`, as all single writes do.
    pub(crate) const fn traced(mut self) -> Self {
        self.is_traced = true;
        self
    }

    /// The handler checks `If-Match` and `If-None-Match`.
    pub(crate) const fn conditional(mut self) -> Self {
        self.is_conditional = true;
        self
    }

    /// The operation is a stream that resumes after `Last-Event-ID`.
    pub(crate) const fn resumes(mut self) -> Self {
        self.resumes = true;
        self.waits()
    }

    /// The operation has the parameters `limit` and `after`, for `HeadBuilder::page`.
    pub(crate) const fn paged(mut self) -> Self {
        self.is_paged = true;
        self
    }

    /// An empty body counts as `{}`.
    pub(crate) const fn optional_body(mut self) -> Self {
        self.has_optional_body = true;
        self
    }

    /// Whether a request is valid depends on which nodes run, so a `usage` error of the handler
    /// gets the status 409.
    pub(crate) const fn selects_nodes(mut self) -> Self {
        self.selects_nodes = true;
        self
    }

    /// The request or its answer carries a file, so it is streamed and has no time limit.
    pub(crate) const fn transfers(mut self) -> Self {
        self.transfers = true;
        self
    }

    pub(crate) fn has_etag(&self) -> bool {
        self.is_conditional && self.method == Method::GET
    }

    /// Returns the error codes that the flags imply.
    pub(crate) const fn errors(&self) -> &'static [Code] {
        if self.counts_once { &[Code::KeyReused] } else { &[] }
    }

    /// Returns the path up to its parameter, or all of it.
    pub(crate) fn start(&self) -> &'static str {
        self.path.split_once('{').map_or(self.path, |(start, _)| start)
    }

    /// Returns whether `path` leads to this route.
    pub(crate) fn matches(&self, path: &str) -> bool {
        path == self.path || self.path.ends_with('}') && path.starts_with(self.start())
    }

    /// Describes the parameter in the path.
    pub(crate) fn describe_name(&self, name: &str, keywords: &[Value]) -> Value {
        debug_assert_eq!(self.path[self.start().len()..].trim_matches(['{', '*', '}']), name);
        let mut schema = merged(&json!({ "type": "string", "minLength": 1 }), keywords);
        let about = schema.remove("description");
        let mut described = json!({ "name": name, "in": "path", "required": true });
        described["schema"] = schema.into();
        about.into_iter().for_each(|about| described["description"] = about);
        described
    }
}

/// Describes a parameter in the query.
pub(crate) fn describe_parameter<T: Parameter>(name: &str, about: &str, more: &[Value]) -> Value {
    json!({
        "name": name,
        "in": "query",
        "required": false,
        "description": about.trim(),
        "schema": merged(&T::schema(), more),
    })
}

fn merged(schema: &Value, keywords: &[Value]) -> Map<String, Value> {
    [schema].into_iter().chain(keywords).filter_map(Value::as_object).flat_map(Map::clone).collect()
}
