//! The rate limit of a line that peers can cause.

use std::time::{Duration, Instant};

use knhk_mesh_core::token_bucket::TokenBucket;

/// Ten lines at once, and then one in 15 s.
const LINE_COST: Duration = Duration::from_secs(15);
const CAPACITY: Duration = LINE_COST.saturating_mul(10);

pub(crate) struct LineLimit(TokenBucket<Instant>);

impl Default for LineLimit {
    fn default() -> Self {
        LineLimit(TokenBucket::new(Instant::now()))
    }
}

impl LineLimit {
    /// Whether a line may be logged now.
    pub(crate) fn admit(&mut self) -> bool {
        self.0.try_charge(Instant::now(), LINE_COST, CAPACITY)
    }
}
