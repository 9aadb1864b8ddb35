//! Keys and values in JSON. A JSON string cannot hold all bytes, so what is not UTF-8 is written as
//! `{"base64":"/wAKeA=="}`.

use data_encoding::BASE64;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Base64 whose unused bits are zero.
const CANONICAL_BASE64: &str =
    "^([A-Za-z0-9+/]{4})*([A-Za-z0-9+/][AQgw]==|[A-Za-z0-9+/]{2}[AEIMQUYcgkosw048]=)?$";

/// A key, a value or a member of a set.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(untagged)]
pub enum Data {
    /// The bytes are UTF-8.
    Text(String),
    /// They are not.
    Binary {
        /// The bytes in base64, with padding.
        #[schemars(pattern(CANONICAL_BASE64))]
        base64: String,
    },
}

impl From<&[u8]> for Data {
    fn from(bytes: &[u8]) -> Self {
        match std::str::from_utf8(bytes) {
            Ok(text) => Data::Text(text.into()),
            Err(_) => Data::Binary { base64: BASE64.encode(bytes) },
        }
    }
}

impl Data {
    /// The bytes, or `None` if the base64 is not valid.
    #[must_use]
    pub fn bytes(&self) -> Option<Vec<u8>> {
        match self {
            Data::Text(text) => Some(text.as_bytes().to_vec()),
            Data::Binary { base64 } => BASE64.decode(base64.as_bytes()).ok(),
        }
    }
}

/// The value of a key.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(untagged)]
pub enum Content {
    /// A counter, maximum or minimum. Beyond 64 bits it is a text, because most programs cannot
    /// read such a JSON number.
    Integer(i64),
    /// A register.
    One(Data),
    /// The members of a set, or the values of a register that were written concurrently.
    Many(Vec<Data>),
}

impl From<i128> for Content {
    fn from(number: i128) -> Self {
        i64::try_from(number)
            .map_or_else(|_| Content::One(Data::Text(number.to_string())), Content::Integer)
    }
}
