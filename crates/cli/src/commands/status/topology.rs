//! What `status --explain` adds as text: the latency groups, and why they changed.

use std::fmt::Write as _;

use knhk_mesh_gateway::topology::{Distance, Regrouping, Rtt, Topology};

use crate::output::table::{Column, GAP, in_columns};

/// The answer as text.
pub(super) fn text(topology: &Topology) -> String {
    let Topology { strategy, selections, rebalances, peers, changes } = topology;
    let count = |by: &str| selections.get(by).copied().unwrap_or(0);
    let mut out = format!("\nstrategy {strategy}: {} peers chosen", count(strategy));
    if strategy != "random" {
        let _ = write!(out, ", and {} at random while idle", count("random"));
    }
    let _ = writeln!(out, "; rebalancings: {rebalances}");
    if !peers.is_empty() {
        out += &round_trips(peers);
    }
    if !changes.is_empty() {
        out.push_str("changes\n");
    }
    out.extend(changes.iter().map(change));
    out
}

fn round_trips(peers: &[Distance]) -> String {
    let titles = ["round trips in ms", "group", "now", "min", "avg", "p99", "max", "samples", ""];
    let mut rows = vec![titles.map(String::from)];
    rows.extend(peers.iter().map(row));

    let ms = Column::RIGHT.at_least(7).tight();
    in_columns([Column::LEFT.tight(), ms, ms, ms, ms, ms, ms, Column::RIGHT, Column::LEFT], &rows)
}

fn row(peer: &Distance) -> [String; 9] {
    let mut remarks = Vec::new();
    if peer.rtt.is_none() {
        remarks.push("not measured");
    }
    if !peer.preferred {
        remarks.push("chosen less often");
    }

    let group = peer.group_ms.map_or("-".into(), |ms| format!("{ms:.1}"));
    let [now, min, avg, p99, max] = match peer.rtt {
        Some(Rtt { current_ms, min_ms, max_ms, avg_ms, p99_ms, .. }) => {
            [current_ms, min_ms, avg_ms, p99_ms, max_ms].map(|ms| format!("{ms:.1}"))
        }
        None => Default::default(),
    };
    let samples = peer.rtt.as_ref().map(|rtt| rtt.sample_count.to_string()).unwrap_or_default();
    [format!("  {}", peer.name), group, now, min, avg, p99, max, samples, remarks.join(GAP)]
}

fn change(change: &Regrouping) -> String {
    let Regrouping { name, ago_s, from_ms, to_ms, rtt_ms, cause, .. } = change;
    let what = match from_ms {
        Some(from_ms) => format!("moved from group {from_ms:.1} to {to_ms:.1}"),
        None => format!("joined group {to_ms:.1}"),
    };
    let why = match &**cause {
        "measured" => format!("its new link takes {rtt_ms:.1} ms"),
        "slower" => format!("its round trip rose to {rtt_ms:.1} ms"),
        "faster" => format!("its round trip fell to {rtt_ms:.1} ms"),
        "merged" => "the two groups became equally far".into(),
        other => other.into(),
    };
    format!("  {ago_s} s ago, {name} {what}: {why}\n")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    #[test]
    fn the_text_is_that_of_the_manual() {
        let rtt = json!({"current_ms": 81.2, "min_ms": 0.9, "max_ms": 95.0, "avg_ms": 12.4,
            "p99_ms": 88.1, "sample_count": 240});
        let topology = json!({
            "strategy": "hybrid", "selections": {"hybrid": 5120, "random": 960}, "rebalances": 41,
            "peers": [
                {"name": "bob", "node": "", "group_ms": 79.5, "preferred": false, "rtt": rtt},
            ],
            "changes": [{"name": "bob", "node": "", "ago_s": 52, "from_ms": 1.1, "to_ms": 79.5,
                "rtt_ms": 80.3, "cause": "slower"}],
        });
        let text = super::text(&serde_json::from_value(topology).unwrap());
        let manual = include_str!("../../../../../docs/reference/cli.md");
        assert!(manual.contains(&format!("```text{text}```")), "{text}");
    }
}
