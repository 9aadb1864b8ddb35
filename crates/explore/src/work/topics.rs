//! Messages on a topic.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use knhk_mesh::SubscribeError;
use knhk_mesh::identity::NodeId;
use parking_lot::Mutex;
use tokio::time::sleep;

use super::agent::Agent;
use crate::plan::Kind;
use crate::random::{chance, content, next_number, number_of};
use crate::rules::{GAPS_ARE_REPORTED, MESSAGES_IN_ORDER, TOPICS_ARRIVE, text};
use crate::timeline::note;

const LONGEST: u32 = 8_000;
/// All bursts of a node stay far below the 4 MiB that nodes keep of it.
const BURST: usize = 200;
const TOPIC: &str = "news";

/// The acknowledged messages, with their senders.
static PUBLISHED: Mutex<BTreeSet<(NodeId, u64)>> = Mutex::new(BTreeSet::new());
/// By node: the last message of each sender that its present subscription has got.
static RECEIVED: Mutex<BTreeMap<usize, BTreeMap<NodeId, u64>>> = Mutex::new(BTreeMap::new());

pub(super) async fn run(agent: Agent) {
    let publishing = async {
        while agent.pause(300).await {
            let count =
                if agent.plan.kind == Kind::TopicBursts && chance(0.06) { BURST } else { 1 };
            for _ in 0..count {
                // The timeline has the error.
                let _ = publish(&agent).await;
            }
        }
    };
    tokio::join!(subscribe(&agent), publishing);
}

async fn publish(agent: &Agent) -> Result<u64, String> {
    let number = next_number();
    let result = agent.mesh.publish(TOPIC, content(number, LONGEST)).await.map(drop);
    note!("publish #{number}: {result:?}");
    result.map_err(text)?;
    PUBLISHED.lock().insert((agent.mesh.node_id(), number));
    Ok(number)
}

async fn subscribe(agent: &Agent) {
    let node = agent.node;
    RECEIVED.lock().insert(node.number, BTreeMap::new());
    let Ok(mut subscription) = agent.mesh.subscribe(TOPIC).await else { return };
    let began = next_number();
    let mut reported = BTreeSet::new();

    while let Some(next) = subscription.next().await {
        let message = match next {
            Ok(message) => message,
            Err(error) => {
                note!("topic: {error:?}");
                if agent.plan.kind == Kind::TopicBursts && !matches!(error, SubscribeError::Stopped)
                {
                    TOPICS_ARRIVE.broken(format!("at {node}: {error}"));
                }
                if let SubscribeError::Missed { author: Some(author), .. } = error {
                    reported.insert(author);
                }
                continue;
            }
        };
        let Some(number) = number_of(&message.payload, LONGEST) else {
            MESSAGES_IN_ORDER.broken("the bytes of a message on a topic have changed");
        };
        note!("topic: #{number}");

        let sender = message.sender;
        let was_reported = reported.remove(&sender);
        let last = RECEIVED.lock().entry(node.number).or_default().insert(sender, number);
        let Some(last) = last else { continue };
        if number <= last {
            MESSAGES_IN_ORDER.broken(format!("{node} has got #{number} after #{last}"));
        }
        if let Some((_, missed)) =
            PUBLISHED.lock().range((sender, last + 1)..(sender, number)).next_back()
            && *missed > began
            && !was_reported
        {
            GAPS_ARE_REPORTED
                .broken(format!("{node} has got #{last} and #{number}, not #{missed}"));
        }
    }
}

/// A further message has to reach all subscribers, which makes them check for a gap before it.
pub(super) async fn check(agent: Agent) -> Result<(), String> {
    let number = publish(&agent).await?;
    sleep(Duration::from_millis(500)).await;
    for (node, last) in RECEIVED.lock().iter() {
        if !agent.cluster.node(*node).is_gone() && last.get(&agent.mesh.node_id()) < Some(&number) {
            return Err(format!("#{number} has not reached n{node}"));
        }
    }
    Ok(())
}

/// The subscriber has got the last message of each sender, also of one that has left.
pub(super) fn check_whole(agent: &Agent) -> Result<(), String> {
    let node = agent.node.number;
    if agent.plan.kind != Kind::TopicBursts || node >= agent.plan.layout.nodes {
        return Ok(());
    }

    let received = RECEIVED.lock().get(&node).cloned().unwrap_or_default();
    for (sender, number) in PUBLISHED.lock().iter() {
        if received.get(sender) < Some(number) {
            return Err(format!("#{number} has not arrived"));
        }
    }
    Ok(())
}
