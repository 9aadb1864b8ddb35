//! Runs whole nodes with QUIC in virtual time, at sizes that are too large for the tests.
//! `scale fleet [NODES]` lets a fleet join through one seed and work. `scale claims [REGION]` takes
//! claims from voters in five regions, of which this one (0-4) has the founder.
#![allow(clippy::print_stdout, reason = "it prints its result")]
#![allow(clippy::unwrap_used, reason = "an error ends the measurement")]

mod claims;
mod fleet;

use std::time::Duration;

#[tokio::main(flavor = "current_thread", start_paused = true)]
async fn main() {
    let mut args = std::env::args().skip(1);
    let what = args.next().unwrap_or_default();
    let number = args.next().map(|number| number.parse().unwrap());
    let began = std::time::Instant::now();
    let progress = |step: &str| println!("{:>4} s  {step}", began.elapsed().as_secs());
    let holds = match &*what {
        "fleet" => {
            let figures = fleet::run(number.unwrap_or(1_000), &progress).await;
            println!("{figures:?}");
            figures.joined <= Duration::from_secs(60)
        }
        "claims" => {
            let load = claims::Load { nodes: 50, per_second: 11_000, seconds: 10 };
            let figures = claims::run(&load, number.unwrap_or(0), &progress).await;
            println!("{figures:?}");
            figures.failed == 0 && figures.granted_per_second >= 10_000
        }
        _ => {
            println!("usage: scale fleet [NODES] | scale claims [REGION]");
            false
        }
    };
    // Stopping a thousand nodes one by one would take longer than the measurement.
    std::process::exit(i32::from(!holds))
}
