//! Takes several tasks with one command, since protocol version 5 (ADR 0143).

use serde::{Deserialize, Serialize};

use super::attempts::TakeRequest;

/// The most tasks of a list.
pub const MAX_LIST: usize = 256;

/// A worker's request for the next tasks that have had no attempt yet.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TakeList {
    /// One for each task. If any of them has a task, the request is a repetition and gets no more.
    pub nonces: Vec<u64>,
    /// It applies to each task.
    pub take: TakeRequest,
    /// Whether an attempt counts only once its worker acts on it.
    pub is_prefetch: bool,
}
