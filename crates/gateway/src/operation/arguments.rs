//! Encodes and decodes the parameters and the body of a request.

use hyper::body::Bytes;
use knhk_mesh::{AgentState, NotADuration, parse_duration};
use percent_encoding::percent_decode_str;
use schemars::generate::SchemaSettings;
use schemars::transform::RecursiveTransform;
use schemars::{JsonSchema, Schema};
use serde::Serialize;
use serde::de::{self, DeserializeOwned};
use serde_json::{Map, Value, json};

use crate::error::{Code, Error};

/// The untyped parameters and body of a request.
#[derive(Debug, Default)]
pub struct Arguments {
    /// The last part of the path, not escaped.
    pub(crate) name: Vec<u8>,
    pub(crate) query: Vec<(String, String)>,
    pub(crate) body: Bytes,
    /// The unread body of a file transfer over HTTP. `body` is empty then.
    pub(crate) stream: Option<axum::body::Body>,
}

impl Arguments {
    /// Percent-decodes the last path segment and the query.
    pub(crate) fn unescape(name: &str, query: &str, body: Bytes) -> Self {
        let query = form_urlencoded::parse(query.as_bytes()).into_owned().collect();
        Arguments { name: percent_decode_str(name).collect(), query, body, stream: None }
    }

    /// Adds a parameter, unless it has its default.
    pub(crate) fn put<T: Parameter>(&mut self, name: &str, value: &T) {
        if *value != T::default() {
            self.query.push((name.into(), value.text()));
        }
    }

    /// Removes a parameter and returns its value, or the default if it is absent.
    pub(crate) fn take<T: Parameter>(&mut self, name: &str) -> Result<T, Error> {
        let mut given = self.query.extract_if(.., |(key, _)| key == name);
        let Some((_, text)) = given.next() else { return Ok(T::default()) };
        if given.next().is_some() {
            return Err(Error::usage(format!("the parameter {name} is given twice")));
        }
        let wrong =
            |why: String| Error::usage(format!("{text:?} is not a valid value for {name}: {why}"));
        if name.ends_with("_ms") && text.parse::<u64>().is_err() {
            let time = in_milliseconds(&text).map_err(|why| wrong(why.to_string()))?;
            return T::parse(&time.to_string()).map_err(wrong);
        }
        T::parse(&text).map_err(wrong)
    }

    /// Refuses any parameter that the operation has not taken.
    pub(crate) fn refuse_unknown(&self) -> Result<(), Error> {
        match self.query.first() {
            None => Ok(()),
            Some((name, _)) if name == "ttl_ms" => Err(Error::with_code(
                Code::Usage,
                "the parameter ttl_ms has no effect on this request",
                "only a value that is set with PUT can expire; claims and agents take ttl_ms in \
                 the body",
            )),
            Some((name, _)) => Err(Error::usage(format!("this request has no parameter {name:?}"))),
        }
    }
}

/// Reads a duration such as `7d`.
pub(super) fn in_milliseconds(text: &str) -> Result<u64, NotADuration> {
    parse_duration(text).map(|time| u64::try_from(time.as_millis()).unwrap_or(u64::MAX))
}

/// The type of the last part of a path.
pub(crate) trait Name: Sized {
    fn decode(bytes: Vec<u8>) -> Result<Self, Error>;
}

impl Name for Vec<u8> {
    fn decode(bytes: Vec<u8>) -> Result<Self, Error> {
        Ok(bytes)
    }
}

impl Name for String {
    fn decode(bytes: Vec<u8>) -> Result<Self, Error> {
        // Lossy is safe: a name that is not UTF-8 matches nothing.
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }
}

/// The type of a parameter in the query.
pub(crate) trait Parameter: Default + PartialEq {
    fn parse(text: &str) -> Result<Self, String>;
    fn text(&self) -> String;
    fn schema() -> Value;
}

macro_rules! plain_parameters {
    ($($plain:ty),+) => {$(
        impl Parameter for $plain {
            #[allow(unreachable_code, reason = "parsing a `String` cannot fail")]
            fn parse(text: &str) -> Result<Self, String> {
                text.parse::<Self>().map_err(|why| why.to_string())
            }

            fn text(&self) -> String {
                self.to_string()
            }

            fn schema() -> Value {
                let mut schema = input_schema::<Self>();
                schema.as_object_mut().map(|keywords| keywords.remove("title"));
                schema["default"] = Self::default().into();
                schema
            }
        }
    )+};
}

plain_parameters!(String, bool, u64, usize);

impl Parameter for AgentState {
    fn parse(text: &str) -> Result<Self, String> {
        serde_json::from_value(text.into()).map_err(|why| why.to_string())
    }

    fn text(&self) -> String {
        self.name().into()
    }

    fn schema() -> Value {
        json!({ "type": "string", "enum": AgentState::ALL })
    }
}

impl<T: Parameter> Parameter for Option<T> {
    fn parse(text: &str) -> Result<Self, String> {
        T::parse(text).map(Some)
    }

    fn text(&self) -> String {
        self.as_ref().map(T::text).unwrap_or_default()
    }

    fn schema() -> Value {
        let mut schema = T::schema();
        schema.as_object_mut().map(|keywords| keywords.remove("default"));
        schema
    }
}

/// The type of the body of a request.
pub(crate) trait Body: Sized {
    fn encode(self) -> Bytes;
    fn decode(bytes: Bytes) -> Result<Self, Error>;
    fn take(arguments: &mut Arguments) -> Result<Self, Error> {
        Self::decode(std::mem::take(&mut arguments.body))
    }
    /// Returns the `requestBody` for the OpenAPI document.
    fn describe() -> Value;
}

impl Body for Bytes {
    fn encode(self) -> Bytes {
        self
    }

    fn decode(bytes: Bytes) -> Result<Self, Error> {
        Ok(bytes)
    }

    fn describe() -> Value {
        let schema = json!({ "type": "string", "format": "binary" });
        let content = json!({ "application/octet-stream": { "schema": schema } });
        json!({ "description": "Up to 64,000 bytes.", "content": content })
    }
}

/// A body that is a JSON object, whatever content type the request names.
pub(crate) trait JsonBody: Serialize + DeserializeOwned + JsonSchema {}

impl<T: JsonBody> Body for T {
    fn encode(self) -> Bytes {
        // Only a path that is not UTF-8 fails to serialize. The node then refuses the `null`.
        serde_json::to_vec(&self).map_or_else(|_| "null".into(), Bytes::from)
    }

    fn decode(bytes: Bytes) -> Result<Self, Error> {
        // Parse as a map first, because serde would also accept an array for a struct.
        serde_json::from_slice(&bytes)
            .and_then(with_durations)
            .and_then(|object| serde_json::from_value(with_integers(Value::Object(object))))
            .map_err(|error| Error::usage(format!("the body is not the expected JSON: {error}")))
    }

    fn describe() -> Value {
        let content = json!({ "application/json": { "schema": input_schema::<T>() } });
        json!({ "required": true, "content": content })
    }
}

/// Replaces a duration such as `"7d"` by its number, in the fields that take milliseconds.
fn with_durations(mut fields: Map<String, Value>) -> serde_json::Result<Map<String, Value>> {
    for (name, value) in fields.iter_mut().filter(|(name, _)| name.ends_with("_ms")) {
        if let Some(text) = value.as_str() {
            let wrong = |why| de::Error::custom(format!("{name} is not a whole number; or {why}"));
            *value = in_milliseconds(text).map_err::<serde_json::Error, _>(wrong)?.into();
        }
    }
    Ok(fields)
}

/// Replaces `5.0` by `5`. Both are integers in a JSON schema, but only one is for serde.
fn with_integers(mut value: Value) -> Value {
    let convert = |inner: &mut Value| *inner = with_integers(inner.take());
    match &mut value {
        Value::Object(fields) => fields.values_mut().for_each(convert),
        Value::Array(items) => items.iter_mut().for_each(convert),
        _ => {}
    }
    // Beyond this, the number may have been rounded.
    let exact = 2_f64.powi(53);
    let whole = value.as_f64().filter(|x| value.is_f64() && x.fract() == 0.0 && x.abs() <= exact);
    whole.map_or(value, |x| (x as i64).into())
}

/// Returns the schema of something that a client sends. It has no references, because a type may
/// have another schema in an answer.
fn input_schema<T: JsonSchema>() -> Value {
    let mut settings = SchemaSettings::draft2020_12();
    settings.inline_subschemas = true;
    settings.meta_schema = None;
    let schemas = settings.with_transform(RecursiveTransform(limit_integers)).into_generator();
    schemas.into_root_schema_for::<T>().into()
}

/// Adds the limits of an integer's type, for which schemars only has a `format`.
fn limit_integers(schema: &mut Schema) {
    let (min, max) = match schema.get("format").and_then(Value::as_str) {
        Some("int64") => (i64::MIN, i64::MAX.unsigned_abs()),
        Some("uint64" | "uint") => (0, u64::MAX),
        Some("uint32") => (0, u32::MAX.into()),
        _ => return,
    };
    schema.ensure_object().entry("minimum").or_insert(min.into());
    schema.ensure_object().entry("maximum").or_insert(max.into());
}
