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
    /// The encoding is valid, but the type refuses the value, such as a variant of a later version.
    #[error("a value is of an unknown kind, or out of range")]
    Unknown,
    /// No further bytes would make it valid.
    #[error("a value has an invalid encoding ({0})")]
    Invalid(PostcardError),
}

impl From<PostcardError> for DecodeError {
    fn from(error: PostcardError) -> Self {
        match error {
            DeserializerError::Decode(postcard::DecodeError::Pop(_)) => DecodeError::Incomplete,
            DeserializerError::Custom(_) => DecodeError::Unknown,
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

    #[test]
    fn a_variant_of_a_later_version_is_unknown() {
        let error = postcard::from_bytes::<Result<u8, u8>>(&[2, 0]).unwrap_err();
        assert_eq!(DecodeError::from(error), DecodeError::Unknown);
    }
}
