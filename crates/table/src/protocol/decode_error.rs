//! Why postcard cannot decode a value. Its own messages are only the names of its variants.

use std::convert::Infallible;

use postcard::{DeserializerError, UnexpectedEnd};

type PostcardError = DeserializerError<UnexpectedEnd, Infallible>;

/// Why bytes are no value of the expected type.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum DecodeError {
    /// The bytes end before the value does.
    #[error("a value is cut off")]
    Incomplete,
    /// No further bytes would make it valid.
    #[error("a value has an invalid encoding ({0})")]
    Invalid(PostcardError),
}

impl From<PostcardError> for DecodeError {
    fn from(error: PostcardError) -> Self {
        match error {
            DeserializerError::Decode(postcard::DecodeError::Pop(_)) => DecodeError::Incomplete,
            other => DecodeError::Invalid(other),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::encode;

    type Value = (bool, u64, String, Option<Vec<u32>>);

    fn error_of(bytes: &[u8]) -> DecodeError {
        postcard::from_bytes::<Value>(bytes).unwrap_err().into()
    }

    #[test]
    fn only_a_prefix_of_a_value_is_incomplete() {
        let value: Value = (true, u64::MAX, "text".into(), Some(vec![1, 300]));
        let mut bytes = encode(&value);
        for len in 0..bytes.len() {
            assert_eq!(error_of(&bytes[..len]), DecodeError::Incomplete);
        }

        bytes[0] = 2;
        assert!(matches!(error_of(&bytes), DecodeError::Invalid(_)));
    }
}
