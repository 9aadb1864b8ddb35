//! `task throttle`, and the words for why the tasks of a queue wait.

use clap::Args;
use knhk_mesh_gateway::operations::{GetQueue, SetThrottle};
use knhk_mesh_gateway::queues::Queue;
use knhk_mesh_gateway::throttles::{Concurrency, Off, Throttle, ThrottleChange};

use crate::commands::show;
use crate::control::link::Link;
use crate::control::queues::has_no_tasks;
use crate::failure::Failure;
use crate::flags::{InScope, QUEUE_SCOPE};
use crate::output::eprint;
use crate::output::formatting::counted;
use crate::output::terminal::escaped;

#[derive(Debug, Args)]
#[command(mut_arg("scope", |arg| arg.help(QUEUE_SCOPE)))]
pub(crate) struct Options {
    /// The name of the queue, which may have no tasks yet
    queue: String,
    /// How fast tasks begin, such as 60/m, 5/s or 1/10s, or off. A task counts with its --weight
    #[arg(long, value_name = "N/TIME")]
    rate: Option<String>,
    /// How many may begin at once after an idle period [default with each --rate: 1, evenly spaced]
    #[arg(long, value_name = "N")]
    burst: Option<u32>,
    /// How many run at a time, or off; 0 pauses the queue
    #[arg(long, value_name = "N", value_parser = concurrency)]
    concurrency: Option<Concurrency>,
    /// End a pause of the queue that a worker has requested, and reset any token debt
    #[arg(long)]
    lift_hold: bool,
    /// Remove all limits, and lift the hold
    #[arg(long, conflicts_with_all = ["rate", "burst", "concurrency"])]
    off: bool,
    #[command(flatten)]
    at: InScope,
}

fn concurrency(text: &str) -> Result<Concurrency, &'static str> {
    match text.eq_ignore_ascii_case("off") {
        true => Ok(Concurrency::Off(Off::Off)),
        false => text.parse().map(Concurrency::Limit).or(Err("use a number from 0, or off")),
    }
}

fn limits(Throttle { rate, burst, concurrency, .. }: &Throttle) -> String {
    let burst = burst.filter(|burst| *burst > 1).map(|burst| format!(" in bursts of {burst}"));
    let rate = rate.as_ref().map(|rate| format!("{rate}{}", burst.unwrap_or_default()));
    match (*concurrency, rate) {
        (Some(0), _) => "paused".into(),
        (Some(count), Some(rate)) => format!("throttled to {rate} and {count} at a time"),
        (Some(count), None) => format!("throttled to {count} at a time"),
        (None, rate) => format!("throttled to {}", rate.unwrap_or_default()),
    }
}

/// Why tasks of the queue may wait although workers are idle; empty if nothing is in their way.
pub(super) fn obstacles(queue: &Queue) -> String {
    let hold = queue
        .hold
        .as_ref()
        .map(|hold| format!("held back for {} s by {}", hold.left_ms.div_ceil(1_000), hold.worker));
    let questions = (queue.questions > 0)
        .then(|| format!("{} without a reply", counted(queue.questions as usize, "question")));
    let all = [queue.throttle.as_ref().map(limits), hold, questions];
    escaped(&all.into_iter().flatten().collect::<Vec<_>>().join("; "))
}

pub(super) async fn run(options: Options, json: bool) -> Result<(), Failure> {
    let Options { queue, rate, burst, concurrency, lift_hold, off, at } = options;
    let link = Link::in_scope(&at)?;
    let in_words = |queue: Queue| match obstacles(&queue) {
        text if queue.throttle.is_some() => format!("{}: {text}\n", queue.name),
        text if text.is_empty() => format!("{}: not throttled\n", queue.name),
        text => format!("{}: not throttled; {text}\n", queue.name),
    };
    if rate.is_none() && burst.is_none() && concurrency.is_none() && !lift_hold && !off {
        return show(&link, GetQueue::new(queue), json, in_words).await;
    }

    let mut change = ThrottleChange::default();
    change.rate = rate.or(off.then(|| "off".into()));
    change.concurrency = concurrency.or(off.then_some(Concurrency::Off(Off::Off)));
    (change.burst, change.lift_hold) = (burst, lift_hold || off);
    let with_note = |queue: Queue| {
        // A mistyped name would leave the real queue unlimited.
        if queue.throttle.is_some() && has_no_tasks(&queue) {
            eprint(&format!("note: the queue {} has no tasks yet\n", queue.name));
        }
        in_words(queue)
    };
    show(&link, SetThrottle::new(queue, change), json, with_note).await
}
