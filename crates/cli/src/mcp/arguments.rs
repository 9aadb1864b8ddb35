//! Takes the arguments of a call in the forms in which real clients and models send them.

use rmcp::model::JsonObject;
use serde::de::DeserializeOwned;
use serde_json::Value as Json;

/// Gemini CLI adds this argument to each tool, and passes it on.
const GEMINI_ARGUMENT: &str = "wait_for_previous";
/// A float of this size or more may be a rounded integer.
const MAX_EXACT: f64 = 9_007_199_254_740_992.0;

/// Parses the `arguments` of a tool with this `schema`. An error names its argument.
pub(super) fn parse<A: DeserializeOwned>(
    schema: &JsonObject,
    mut arguments: JsonObject,
) -> Result<A, String> {
    arguments.remove(GEMINI_ARGUMENT);
    normalize_fields(schema, &mut arguments);

    serde_path_to_error::deserialize(Json::Object(arguments)).map_err(|error| {
        // The error of a missing argument has no path, and names it itself.
        if error.path().iter().next().is_none() {
            return error.inner().to_string();
        }
        format!("the argument `{}`: {}", error.path(), error.inner())
    })
}

fn normalize_fields(schema: &JsonObject, fields: &mut JsonObject) {
    let Some(properties) = schema.get("properties") else { return };
    let required = schema.get("required").and_then(Json::as_array);

    fields.retain(|name, value| {
        let Some(property) = properties[name].as_object() else { return true };
        normalize(property, value);

        // With strict function calling, a model has to give each optional argument.
        !value.is_null() || required.is_some_and(|names| names.iter().any(|it| it == name))
    });
}

fn allows(schema: &JsonObject, kind: &str) -> bool {
    match schema.get("type") {
        Some(Json::Array(kinds)) => kinds.iter().any(|it| it == kind),
        Some(only) => only == kind,
        None => true,
    }
}

fn normalize(schema: &JsonObject, value: &mut Json) {
    if let Json::String(text) = value
        && !allows(schema, "string")
        && let Ok(parsed) = serde_json::from_str(text)
    {
        *value = parsed;
    }

    match value {
        Json::Number(number) if number.is_f64() && !allows(schema, "number") => {
            let float = number.as_f64().unwrap_or(f64::NAN);
            if float.fract() == 0.0 && float.abs() < MAX_EXACT {
                *value = (float as i64).into();
            }
        }
        Json::Array(items) => {
            let Some(schema) = schema.get("items").and_then(Json::as_object) else { return };
            for item in items {
                normalize(schema, item);
            }
        }
        Json::Object(fields) => normalize_fields(schema, fields),
        _ => {}
    }
}
