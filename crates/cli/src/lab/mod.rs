//! The commands that try and measure a mesh on one machine: `dev`, `chaos` and `sim`.

pub(crate) mod chaos;
pub(crate) mod dev;
mod latency;
pub(crate) mod sim;

use clap::ValueEnum;
use knhk_mesh::config::Detect;

/// How fast partitions are detected, and at what cost: docs/reference/partitions.md.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub(crate) enum Detection {
    /// Within a second, with many heartbeats
    Fast,
    /// Within ten seconds, with a tenth of the heartbeats
    Thrifty,
}

impl Detection {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Detection::Fast => "fast",
            Detection::Thrifty => "thrifty",
        }
    }

    pub(crate) fn of_core(self) -> Detect {
        match self {
            Detection::Fast => Detect::Fast,
            Detection::Thrifty => Detect::Thrifty,
        }
    }
}

/// Parses the value of `--load`.
fn load_factor(text: &str) -> Result<f64, &'static str> {
    let factor = text.parse().ok().filter(|factor| (0.001..=1_000.0).contains(factor));
    factor.ok_or("give a number from 0.001 to 1000, such as 0.5 or 4")
}
