//! Direct messages.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use knhk_mesh::{MailId, MailState, PROTOCOL_VERSION};
use knhk_mesh_machine::now;
use parking_lot::Mutex;
use tokio::time::sleep;

use super::agent::Agent;
use crate::cluster::Cluster;
use crate::disks::{Needle, Part};
use crate::node::Node;
use crate::random::{chance, content, next_number, number_of, one_of, start_of, up_to_ms};
use crate::rules::{MESSAGES_IN_ORDER, MESSAGES_ONCE, SENT_IS_TRUE, SYNCED_FIRST};
use crate::timeline::note;

const LONGEST: u32 = 5_000;

#[derive(Default, Debug)]
struct Message {
    from: usize,
    to: usize,
    sent: Duration,
    start: Vec<u8>,
    is_acknowledged: bool,
    has_arrived: bool,
    has_returned: bool,
    /// When its removal from the inbox was acknowledged, unless a disaster has undone that.
    removed: Option<Duration>,
    /// A disaster has destroyed the copy that was to deliver it.
    may_be_lost: bool,
    /// A disaster has destroyed the copy of its receiver, and its sender has to have one.
    depends_on_sender: bool,
}

static HISTORY: Mutex<BTreeMap<u64, Message>> = Mutex::new(BTreeMap::new());

impl Message {
    fn needle(&self) -> Needle<'_> {
        Needle { part: Part::State, bytes: &self.start, since: self.sent }
    }
}

/// Notes that `victim` has lost what it has stored of direct messages since that time.
pub(crate) fn note_destroyed_messages(cluster: &Cluster, victim: &Node, since: Duration) {
    for (number, message) in HISTORY.lock().iter_mut() {
        if message.to == victim.number && message.removed >= Some(since) {
            message.removed = None;
        }
        if message.has_arrived || message.has_returned || message.may_be_lost {
            continue;
        }

        // Any node may be the forwarder of a sender that has left.
        let needle = message.needle();
        let receiver = cluster.node(message.to);
        let is_at_receiver = !receiver.is_gone() && needle.survives_at(receiver);
        if !needle.was_synced_by(victim) || needle.survives_at(victim) || is_at_receiver {
            continue;
        }

        // Before protocol version 8, a sender drops its copy when the receiver has one.
        let sender = cluster.node(message.from);
        let keeps_copies = cluster.layout.protocol == PROTOCOL_VERSION;
        if keeps_copies && !sender.is_gone() && needle.survives_at(sender) {
            note!("message #{number} was on the disk of {victim}, and {sender} has a copy");
            message.depends_on_sender = true;
        } else {
            note!("exception: message #{number} was on the disk of {victim}");
            message.may_be_lost = true;
        }
    }
}

pub(super) async fn run(agent: Agent) {
    tokio::join!(send(&agent), read(&agent));
}

async fn send(agent: &Agent) {
    let mut unread = BTreeMap::new();
    while agent.pause(300).await {
        let to = one_of(&agent.cluster.members());
        let number = next_number();
        let message = Message {
            from: agent.node.number,
            to: to.number,
            sent: now(),
            start: start_of(number, LONGEST),
            ..Message::default()
        };
        HISTORY.lock().insert(number, message);

        let result = agent.mesh.send(&to.to_string(), content(number, LONGEST)).await;
        note!("send #{number} to {to}: {:?}", result.as_ref().map(drop));
        let Ok(id) = result else { continue };
        if let Some(message) = HISTORY.lock().get_mut(&number) {
            message.is_acknowledged = true;
            // A sender with a slow disk never stores a message that its receiver has confirmed.
            if !message.needle().was_synced_by(agent.node) && !message.needle().was_synced_by(to) {
                SYNCED_FIRST.broken(format!("{} acknowledges message #{number}", agent.node));
            }
        }

        unread.insert(id, number);
        check_sent(agent, &mut unread).await;
    }
}

/// Compares what the sender shows of its `unread` messages with what has happened to them.
async fn check_sent(agent: &Agent, unread: &mut BTreeMap<MailId, u64>) {
    for sent in agent.mesh.sent().await.unwrap_or_default() {
        let Some(&number) = unread.get(&sent.id) else { continue };
        let history = HISTORY.lock();
        let message = &history[&number];
        let receiver = agent.cluster.node(message.to);

        let is_true = match sent.state {
            MailState::Delivered => message.has_arrived || message.needle().was_synced_by(receiver),
            MailState::Read => {
                unread.remove(&sent.id);
                // A message that its receiver returns is shown as read.
                message.has_arrived || receiver.has_tried_to_leave.load(Relaxed)
            }
            _ => true,
        };
        if !is_true {
            SENT_IS_TRUE.broken(format!("#{number} is shown as {:?}: {message:?}", sent.state));
        }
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
            HISTORY.lock().entry(number).or_default().removed = Some(now());
        }

        // Further messages then wait in the inbox.
        if chance(0.1) {
            sleep(up_to_ms(3_000)).await;
        }
    }
}

fn may_return_messages(receiver: &Node) -> bool {
    receiver.is_gone() || receiver.has_tried_to_leave.load(Relaxed)
}

fn check_arrival(agent: &Agent, number: u64) {
    let mut history = HISTORY.lock();
    let message = history.entry(number).or_default();
    if message.to != agent.node.number || message.removed.is_some() {
        MESSAGES_ONCE.broken(format!("#{number} has arrived at {}: {message:?}", agent.node));
    }
    if !message.needle().was_synced_by(agent.node) {
        SYNCED_FIRST.broken(format!("{} hands out message #{number}", agent.node));
    }

    let is_first = !std::mem::replace(&mut message.has_arrived, true);
    if !is_first || message.may_be_lost || message.depends_on_sender {
        return;
    }

    let ends = (message.from, message.to);
    for (later, other) in history.range(number + 1..) {
        if other.has_arrived && (other.from, other.to) == ends {
            MESSAGES_IN_ORDER.broken(format!("#{number} has arrived after #{later}"));
        }
    }
}

impl Message {
    fn is_settled(&self, cluster: &Cluster) -> bool {
        let may_return = self.depends_on_sender || may_return_messages(cluster.node(self.to));
        !self.is_acknowledged
            || self.may_be_lost
            || self.has_arrived
            || (self.has_returned && may_return)
    }
}

pub(super) fn check(Agent { cluster, .. }: &Agent) -> Result<(), String> {
    for (number, message) in HISTORY.lock().iter() {
        // Nothing returns to a sender that has left.
        let has_no_way = cluster.node(message.from).is_gone() && cluster.node(message.to).is_gone();
        if !message.depends_on_sender && !message.is_settled(cluster) && !has_no_way {
            return Err(format!("#{number} has neither arrived nor returned: {message:?}"));
        }
    }
    Ok(())
}

/// Checks the messages that only their senders had after a disaster.
pub(super) fn check_unread(Agent { cluster, .. }: &Agent) -> Result<(), String> {
    for (number, message) in HISTORY.lock().iter() {
        let has_sender = !cluster.node(message.from).is_gone();
        if message.depends_on_sender && has_sender && !message.is_settled(cluster) {
            return Err(format!("#{number} was lost with the disk of its receiver: {message:?}"));
        }
    }
    Ok(())
}
