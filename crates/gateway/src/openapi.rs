//! Operations, and the OpenAPI 3.1 document that describes them. The schema of an answer comes from
//! the type that the handler returns.

use axum::Json;
use axum::extract::State;
use axum::handler::Handler;
use axum::routing::{self, MethodRouter};
use schemars::generate::SchemaSettings;
use schemars::transform::RecursiveTransform;
use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde_json::{Map, Value, json};

use crate::error::{Failed, STATUSES};
use crate::routes::{Answer, Params};
use crate::server::Served;
use crate::{loopback, operations};

/// A method on a path: its handler and its description.
pub(crate) struct Operation {
    /// The path in the syntax of axum. Only its last part can be a parameter.
    pub(crate) path: &'static str,
    pub(crate) route: MethodRouter<Served>,
    method: &'static str,
    texts: Value,
    query: Vec<&'static str>,
    restrictions: Vec<(&'static str, Value)>,
    request: Option<fn() -> Value>,
    answer: fn(&mut SchemaGenerator) -> Value,
}

/// The body of a successful answer.
pub(crate) trait Described {
    /// Its media type and its schema.
    fn content(schemas: &mut SchemaGenerator) -> Value;
}

impl<T: JsonSchema> Described for Json<T> {
    fn content(schemas: &mut SchemaGenerator) -> Value {
        json!({ "application/json": { "schema": schemas.subschema_for::<T>() } })
    }
}

/// A function with these arguments. axum's `Handler` does not tell what it returns.
pub(crate) trait Returns<Arguments> {
    type Future;
}

impl<H: Fn(A) -> F, A, F> Returns<(A,)> for H {
    type Future = F;
}

impl<H: Fn(A, B) -> F, A, B, F> Returns<(A, B)> for H {
    type Future = F;
}

impl<H: Fn(A, B, C) -> F, A, B, C, F> Returns<(A, B, C)> for H {
    type Future = F;
}

macro_rules! methods {
    ($($method:ident),*) => {$(
        pub(crate) fn $method<T: 'static, A, D: Described, E>(
            path: &'static str,
            handler: impl Handler<T, Served> + Returns<A, Future: Future<Output = Result<D, E>>>,
        ) -> Operation {
            Operation {
                path,
                route: routing::$method(handler),
                method: stringify!($method),
                texts: json!({}),
                query: vec!["node"],
                restrictions: Vec::new(),
                request: None,
                answer: D::content,
            }
        }
    )*};
}

methods!(get, put, post, delete);

impl Operation {
    pub(crate) fn named(mut self, id: &str, summary: &str) -> Self {
        self.texts["operationId"] = id.into();
        self.texts["summary"] = summary.into();
        self
    }

    /// The handler uses these fields of [`Params`].
    pub(crate) fn query(mut self, names: &[&'static str]) -> Self {
        self.query.extend(names);
        self
    }

    /// The operation is about the whole process.
    pub(crate) fn without_node(mut self) -> Self {
        self.query.retain(|name| *name != "node");
        self
    }

    /// Adds keywords to the schema of a parameter.
    pub(crate) fn restrict(mut self, name: &'static str, keywords: Value) -> Self {
        self.restrictions.push((name, keywords));
        self
    }

    /// The body of the request is a `T`.
    pub(crate) fn json<T: JsonSchema>(mut self) -> Self {
        self.request = Some(|| {
            let content = json!({ "application/json": { "schema": of_input::<T>() } });
            json!({ "required": true, "content": content })
        });
        self
    }

    /// The body of the request is any bytes.
    pub(crate) fn bytes(mut self) -> Self {
        self.request = Some(|| {
            let schema = json!({ "type": "string", "format": "binary" });
            let content = json!({ "application/octet-stream": { "schema": schema } });
            json!({ "description": "Up to 64,000 bytes.", "content": content })
        });
        self
    }

    /// The handler waits for as long as the client asks it to.
    pub(crate) fn waits(mut self) -> Self {
        let text = "The header `Prefer: wait=SECONDS` says how long the request waits. Without it, \
                    there is no limit on the socket or with `Accept: text/event-stream`, and the \
                    limit is one second otherwise.";
        self.texts["description"] = text.into();
        self
    }

    /// The token is not enough: the operation names files, returns a secret or removes members.
    pub(crate) fn socket_only(mut self) -> Self {
        self.texts["description"] = "Only on the socket. On loopback, the status is 403.".into();
        self.route = self.route.route_layer(axum::middleware::map_request(loopback::refuse));
        self
    }

    fn parameters(&self, params: &Value) -> Vec<Value> {
        let describe = |name: &str, place: &str, schema: &Value| {
            let added = self.restrictions.iter().filter(|(of, _)| *of == name);
            let parts = [schema].into_iter().chain(added.map(|(_, keywords)| keywords));
            let mut schema: Map<_, _> =
                parts.filter_map(Value::as_object).flat_map(Map::clone).collect();
            // A parameter can be absent, but not null.
            schema.retain(|_, value| !value.is_null());
            let mut parameter = json!({ "name": name, "in": place, "required": place == "path" });
            if let Some(description) = schema.remove("description") {
                parameter["description"] = description;
            }
            parameter["schema"] = schema.into();
            parameter
        };
        let text = json!({ "type": "string", "minLength": 1 });
        let last = self.path.split_once('{').map(|(_, name)| name.trim_matches(['*', '}']));
        let query = self.query.iter().map(|name| describe(name, "query", &params[name]));
        last.map(|name| describe(name, "path", &text)).into_iter().chain(query).collect()
    }
}

/// Adds the limits of an integer's type, for which schemars only has a `format`.
fn limit_integers(schema: &mut Schema) {
    let (least, most) = match schema.get("format").and_then(Value::as_str) {
        Some("int64") => (i64::MIN, i64::MAX.unsigned_abs()),
        Some("uint64" | "uint") => (0, u64::MAX),
        Some("uint32") => (0, u32::MAX.into()),
        _ => return,
    };
    schema.ensure_object().entry("minimum").or_insert(least.into());
    schema.ensure_object().entry("maximum").or_insert(most.into());
}

/// The schema of something that a client sends. It has no references, because a type may have
/// another schema in an answer.
fn of_input<T: JsonSchema>() -> Value {
    let mut settings = SchemaSettings::draft2020_12();
    settings.inline_subschemas = true;
    settings.meta_schema = None;
    let schemas = settings.with_transform(RecursiveTransform(limit_integers)).into_generator();
    schemas.into_root_schema_for::<T>().into()
}

/// `GET /v1/openapi.json`
pub(crate) async fn document(State(served): State<Served>) -> Answer<Value> {
    let mut settings = SchemaSettings::draft2020_12().for_serialize();
    settings.definitions_path = "/components/schemas".into();
    let mut schemas = settings.into_generator();
    let mut params = of_input::<Params>()["properties"].take();
    params["node"]["maximum"] = served.nodes.len().saturating_sub(1).into();
    let failed = Json::<Failed>::content(&mut schemas);
    let mut errors = json!({});
    let mut responses = json!({});
    for (status, means, codes) in STATUSES {
        let status = status.as_str();
        let description = format!("{means} Codes: {}.", codes.replace(' ', ", "));
        errors[status] = json!({ "description": description, "content": failed });
        responses[status] = json!({ "$ref": format!("#/components/responses/{status}") });
    }
    let mut paths = json!({});
    for operation in operations::all() {
        let described = &mut paths[operation.path.replace('*', "")][operation.method];
        *described = operation.texts.clone();
        described["parameters"] = operation.parameters(&params).into();
        if let Some(request) = operation.request {
            described["requestBody"] = request();
        }
        let content = (operation.answer)(&mut schemas);
        responses["200"] = json!({ "description": "The request succeeded.", "content": content });
        described["responses"] = responses.clone();
    }
    let token = "The file `token` in the node's data folder. The socket needs none.";
    let token = json!({ "type": "http", "scheme": "bearer", "description": token });
    let times = "A parameter or field of a request that ends in `_ms` also takes a text with \
                 units, such as `7d` or `1h30m`.";
    Ok(Json(json!({
        "openapi": "3.1.0",
        "info": {
            "title": "knhk-mesh", "version": env!("CARGO_PKG_VERSION"), "description": times,
        },
        "security": [{ "token": [] }],
        "paths": paths,
        "components": {
            "schemas": schemas.take_definitions(true),
            "responses": errors,
            "securitySchemes": { "token": token },
        },
    })))
}
