//! The OpenAPI 3.1 document, which is made from the declarations of the operations.

use std::collections::BTreeSet;

use hyper::StatusCode;
use schemars::SchemaGenerator;
use schemars::generate::SchemaSettings;
use serde_json::{Value, json};

use crate::error::{Code, Error, Failed};
use crate::operation::{Answer, Caller, Entry, Headers, Needs, operation};
use crate::state::Served;

/// The statuses of errors, and what they mean.
const STATUSES: [(StatusCode, &str); 10] = [
    (StatusCode::BAD_REQUEST, "The request is wrong."),
    (StatusCode::UNAUTHORIZED, "The token is missing or wrong."),
    (StatusCode::FORBIDDEN, "The client or the node may not do this."),
    (StatusCode::NOT_FOUND, "Nothing has this name."),
    (StatusCode::CONFLICT, "The state of the node or of the mesh does not allow this."),
    (StatusCode::PRECONDITION_FAILED, "A precondition is false at this node."),
    (StatusCode::UNPROCESSABLE_ENTITY, "The idempotency key belongs to another request."),
    (StatusCode::PAYLOAD_TOO_LARGE, "The request or its answer is too large."),
    (StatusCode::TOO_MANY_REQUESTS, "The node has too much to do."),
    (StatusCode::INTERNAL_SERVER_ERROR, "The node or its disk failed."),
];
const WAITS: &str = "The header `Prefer: wait=SECONDS` says how long the request waits. Without \
    it, there is no limit on the socket or with `Accept: text/event-stream`, and the limit is one \
    second otherwise.";

operation! {
    /// Returns the OpenAPI document.
    GetOpenApi {
        route: get("/v1/openapi.json").without_node(),
        answer: Value,
        errors: [],
        needs: Needs::Look,
        handler: get_openapi,
    }
}

async fn get_openapi(_: GetOpenApi, served: Served) -> Result<Value, Error> {
    let mut settings = SchemaSettings::draft2020_12().for_serialize();
    settings.definitions_path = "/components/schemas".into();
    let mut schemas = settings.into_generator();
    let failed = Failed::describe(&mut schemas);
    let mut errors = json!({});
    for (status, means) in STATUSES {
        let codes = Code::ALL.iter().filter(|code| code.status() == status);
        let codes = codes.map(|code| code.name()).collect::<Vec<_>>().join(", ");
        let description = format!("{means} Codes: {codes}.");
        errors[status.as_str()] = json!({ "description": description, "content": failed });
        if matches!(status.as_u16(), 409 | 429 | 500) {
            let about = "If present, the same request may succeed after this many seconds.";
            errors[status.as_str()]["headers"]["Retry-After"] = header("integer", about);
        }
    }
    let mut paths = json!({});
    for entry in super::all() {
        let method = entry.route.method.as_str().to_lowercase();
        let described = describe(&entry, served.nodes.len(), &mut schemas);
        paths[entry.route.path.replace('*', "")][method] = described;
    }
    let token = "The file `token` in the node's data folder, or an agent token, for which \
                 `x-right` says what an operation needs. The socket needs none.";
    let token = json!({ "type": "http", "scheme": "bearer", "description": token });
    let times = "A parameter or field of a request that ends in `_ms` also takes a text with \
                 units, such as `7d` or `1h30m`.";
    Ok(json!({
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
    }))
}

fn describe(entry: &Entry, nodes: usize, schemas: &mut SchemaGenerator) -> Value {
    let route = &entry.route;
    let mut described = (entry.describe_request)();
    described["operationId"] = route.id.into();
    described["summary"] = route.summary.into();
    described["x-right"] = entry.right.into();
    if route.waits && !route.has_own_timeout {
        described["description"] = WAITS.into();
    } else if entry.right == "socket" {
        described["description"] = "Only on the socket. On loopback, the status is 403.".into();
    } else if entry.right == "freeze" {
        described["description"] =
            "Only on the socket, or with the token of `knhk-mesh page --allow-freeze`.".into();
    }
    if let Some(parameters) = described["parameters"].as_array_mut() {
        parameters.extend(Caller::describe(route, nodes).chain(Headers::describe(route)));
    }
    let codes = Code::OF_ANY_REQUEST.iter().copied().chain((entry.errors)());
    described["x-error-codes"] = json!(BTreeSet::from_iter(codes.map(Code::name)));
    let content = (entry.describe_answer)(schemas);
    let responses = &mut described["responses"];
    responses["200"] = json!({ "description": "The request succeeded.", "content": content });
    if route.is_paged {
        let about = "If there is a next page: its address, with `rel=\"next\"` (RFC 8288).";
        responses["200"]["headers"]["Link"] = header("string", about);
    }
    if route.has_etag() {
        let headers = json!({ "ETag": header("string", "The version of the value.") });
        responses["200"]["headers"] = headers.clone();
        let about = "The value has an ETag of `If-None-Match`.";
        responses["304"] = json!({ "description": about, "headers": headers });
    }
    let is_possible = |status| status != StatusCode::UNPROCESSABLE_ENTITY || route.counts_once;
    for (status, _) in STATUSES.into_iter().filter(|(status, _)| is_possible(*status)) {
        let status = status.as_str();
        responses[status] = json!({ "$ref": format!("#/components/responses/{status}") });
    }
    described
}

fn header(kind: &str, about: &str) -> Value {
    json!({ "description": about, "schema": { "type": kind } })
}
