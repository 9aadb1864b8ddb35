//! Runs whole nodes with QUIC in virtual time, at sizes that are too large for the tests.
#![allow(clippy::print_stdout, reason = "it prints its result")]
#![allow(clippy::unwrap_used, reason = "an error ends the measurement")]

mod claims;
mod fleet;
mod writes;

use std::time::Duration;

use clap::{Parser, value_parser};

#[derive(Parser)]
enum Scale {
    Fleet(fleet::Fleet),
    /// Takes claims from voters in five regions.
    Claims {
        /// The region of the founder
        #[arg(default_value_t = 0, value_parser = value_parser!(u8).range(0..5))]
        region: u8,
        /// The claims that are offered in a second
        #[arg(long, default_value_t = 11_000, value_parser = value_parser!(u32).range(1..))]
        per_second: u32,
        /// The length of a name; a commit holds 772 claims with the longest
        #[arg(long, default_value_t = 20, value_parser = value_parser!(u8).range(20..))]
        name_bytes: u8,
        /// Cuts the power of the leader, and measures its successor
        #[arg(long)]
        kill_leader: bool,
    },
}

#[tokio::main(flavor = "current_thread", start_paused = true)]
async fn main() {
    let began = std::time::Instant::now();
    let progress = |step: &str| println!("{:>4} s  {step}", began.elapsed().as_secs());
    let holds = match Scale::parse() {
        Scale::Fleet(options) if options.writes.is_some() => {
            let figures = fleet::write(&options, &progress).await;
            println!("{figures:?}");
            figures.meet_target()
        }
        Scale::Fleet(options) => {
            let figures = fleet::run(&options, &progress).await;
            println!("{figures:?}");
            figures.joined <= Duration::from_secs(60)
        }
        Scale::Claims { region, per_second, name_bytes, kill_leader } => {
            // From sa-east, a majority is more than twice as far as from us-east.
            let expects_transfer = region == 4 && !kill_leader;
            let load = claims::Load {
                nodes: 50,
                per_second,
                seconds: if expects_transfer { 70 } else { 21 },
                name_bytes: name_bytes.into(),
                kills_leader: kill_leader,
                expects_transfer,
            };
            let figures = claims::run(&load, region.into(), &progress).await;
            println!("{figures:?}");
            figures.meet_target(&load)
        }
    };
    // Stopping a thousand nodes one by one would take longer than the measurement.
    std::process::exit(i32::from(!holds))
}
