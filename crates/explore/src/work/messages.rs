//! Direct messages.

use std::collections::BTreeMap;
use std::time::Duration;

use knhk_mesh_machine::now;
use parking_lot::Mutex;
use tokio::time::sleep;

use super::agent::Agent;
use crate::losses::{Data, Losses};
use crate::random::{content, next_number, number_of, one_of};
use crate::rules::{MESSAGES_IN_ORDER, MESSAGES_ONCE};
use crate::timeline::note;

const LONGEST: u32 = 5_000;

#[derive(Default, Debug)]
struct Message {
    from: usize,
    to: usize,
    sent: Duration,
    is_acknowledged: bool,
    has_arrived: bool,
    has_returned: bool,
    is_removed: bool,
}

static HISTORY: Mutex<BTreeMap<u64, Message>> = Mutex::new(BTreeMap::new());

impl Message {
    /// Whether the disks of both ends have kept what they knew of it.
    fn is_safe(&self, losses: &Losses) -> bool {
        [self.from, self.to]
            .iter()
            .all(|end| losses.must_keep(Data::Messages(*end), Some(self.sent)))
    }
}

pub(super) async fn run(agent: Agent) {
    tokio::join!(send(&agent), read(&agent));
}

async fn send(agent: &Agent) {
    while agent.pause(300).await {
        let to = one_of(&agent.cluster.members());
        let number = next_number();
        let message =
            Message { from: agent.node.number, to: to.number, sent: now(), ..Message::default() };
        HISTORY.lock().insert(number, message);

        let result = agent.mesh.send(&to.to_string(), content(number, LONGEST)).await.map(drop);
        note!("send #{number} to {to}: {result:?}");
        HISTORY.lock().entry(number).or_default().is_acknowledged = result.is_ok();
    }
}

async fn read(agent: &Agent) {
    let mut inbox = agent.mesh.consumer(1);
    while let Ok(message) = inbox.next().await {
        let mut payload = &message.payload[..];
        let has_returned = payload.starts_with(b"Not delivered");
        if has_returned && let Some(colon) = payload.windows(2).position(|it| it == b": ") {
            payload = &payload[colon + 2..];
        }
        let Some(number) = number_of(payload, LONGEST) else {
            MESSAGES_ONCE.broken("the bytes of a message have changed");
        };
        if has_returned {
            note!("message #{number} has returned");
            HISTORY.lock().entry(number).or_default().has_returned = true;
        } else {
            note!("message #{number} has arrived");
            check_arrival(agent, number);
        }

        // After an error, a repeated removal says nothing about the disk.
        let removed = agent.mesh.remove_message(message.id).await;
        if removed.is_err() {
            note!("remove message #{number}: {removed:?}");
            sleep(Duration::from_secs(1)).await;
            inbox = agent.mesh.consumer(1);
        } else if !has_returned {
            HISTORY.lock().entry(number).or_default().is_removed = true;
        }
    }
}

fn check_arrival(agent: &Agent, number: u64) {
    let mut history = HISTORY.lock();
    let message = history.entry(number).or_default();
    if message.to != agent.node.number || (message.is_removed && message.is_safe(agent.losses)) {
        MESSAGES_ONCE.broken(format!("#{number} has arrived at {}: {message:?}", agent.node));
    }
    let is_first = !std::mem::replace(&mut message.has_arrived, true);
    if !is_first || !message.is_safe(agent.losses) {
        return;
    }

    let ends = (message.from, message.to);
    for (later, other) in history.range(number + 1..) {
        if other.has_arrived && (other.from, other.to) == ends {
            MESSAGES_IN_ORDER.broken(format!("#{number} has arrived after #{later}"));
        }
    }
}

pub(super) fn check(agent: &Agent) -> Result<(), String> {
    for (number, message) in HISTORY.lock().iter() {
        let is_settled = message.has_arrived
            || (message.has_returned && agent.cluster.node(message.to).is_gone());
        // Nothing returns to a sender that has left, or from the lost disk of a forwarder.
        let has_no_way = agent.cluster.node(message.from).is_gone()
            && (agent.cluster.node(message.to).is_gone() || agent.losses.affects(Data::Contents));
        if message.is_acknowledged && message.is_safe(agent.losses) && !is_settled && !has_no_way {
            return Err(format!("#{number} has neither arrived nor returned: {message:?}"));
        }
    }
    Ok(())
}
