//! Recognises that a node is too old for a request. Such a node answers `usage`, and names what it
//! lacks only in its message. Released nodes do not change, so neither do these constants.

use super::{Code, Failure};

const UNKNOWN_FIELD: &str = "unknown field";
const UNKNOWN_PARAMETER: &str = "has no parameter";
const UNKNOWN_GET: &str = "does not support GET";

impl Failure {
    /// Whether the node does not know the field `name` of the body.
    pub(crate) fn is_unknown_field(&self, name: &str) -> bool {
        self.is(Code::Usage) && self.message.contains(&format!("{UNKNOWN_FIELD} `{name}`"))
    }

    /// Whether the node does not know the parameter `name` of the query.
    pub(crate) fn is_unknown_parameter(&self, name: &str) -> bool {
        self.is(Code::Usage) && self.message.contains(&format!("{UNKNOWN_PARAMETER} {name:?}"))
    }

    /// Whether the node has the path of a request, but not for `GET`.
    pub(crate) fn is_unknown_get(&self) -> bool {
        self.message.ends_with(UNKNOWN_GET)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_refusals_of_released_nodes_are_recognised() {
        let usage = |message: &str| Failure::new(Code::Usage, &message, "");

        let field = usage("unknown field `check`, expected `tasks` at line 1 column 8");
        assert!(field.is_unknown_field("check") && !field.is_unknown_field("tasks"));

        assert!(usage("this request has no parameter \"also\"").is_unknown_parameter("also"));
        assert!(!usage("also names too many queues").is_unknown_parameter("also"));

        assert!(usage("/v1/invitations does not support GET").is_unknown_get());
    }
}
