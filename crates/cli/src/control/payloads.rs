//! The bodies and results of tasks.

use knhk_mesh_gateway::Data;

use super::link::Link;
use crate::failure::{Code, Failure};

/// The longest body or result that a command handles.
pub(crate) const MAX_PAYLOAD: usize = knhk_mesh::tasks::MAX_INLINE;

/// What a body or a result is for.
#[derive(Clone, Copy)]
pub(crate) enum Kind {
    Body,
    Result,
}

/// Returns the bytes as a request carries them, or else the name of a file that has them.
pub(crate) async fn store(
    _: &Link,
    _: &str,
    _: Kind,
    bytes: Vec<u8>,
) -> Result<(Option<Data>, Option<String>), Failure> {
    if bytes.len() > MAX_PAYLOAD {
        let message = "a body or a result has up to 4,096 bytes";
        return Err(Failure::new(
            Code::TooLarge,
            &message,
            "store it elsewhere, and name the place",
        ));
    }
    Ok((Some(bytes[..].into()), None))
}

/// The bytes of a body or a result.
pub(crate) async fn load(
    _: &Link,
    data: Option<&Data>,
    _: Option<&str>,
) -> Result<Vec<u8>, Failure> {
    Ok(data.and_then(Data::bytes).unwrap_or_default())
}

/// The text of a file, if it is short enough for the answer of a tool.
pub(crate) async fn short_text(_: &Link, _: &str) -> Option<String> {
    None
}
