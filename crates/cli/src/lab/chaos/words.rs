//! Describes the faults between the nodes of `dev` in words.

use std::fmt::Write as _;

use knhk_mesh_gateway::faults::InForce;

/// The maximum number of ranges in one line.
const MAX_RANGES: usize = 12;

/// Whether there are any faults.
pub(crate) fn any(faults: &InForce) -> bool {
    !faults.killed.is_empty()
        || !faults.lying.is_empty()
        || faults.partition.is_some()
        || faults.delay.is_some()
}

/// The kinds of faults.
pub(crate) fn kinds(faults: &InForce) -> String {
    let kinds = [
        (!faults.killed.is_empty()).then_some("kill"),
        (!faults.lying.is_empty()).then_some("lie"),
        faults.partition.as_ref().map(|_| "partition"),
        faults.delay.as_ref().map(|_| "delay"),
    ];
    let kinds: Vec<&str> = kinds.into_iter().flatten().collect();
    if kinds.is_empty() { "no faults".into() } else { kinds.join(", ") }
}

/// Describes the active faults.
pub(crate) fn text(faults: &InForce) -> String {
    let mut all = Vec::new();
    if !faults.killed.is_empty() {
        let killed = nodes(&faults.killed);
        let running = faults.running;
        all.push(format!("killed: {killed}; {running} of {} run", faults.agents));
    }
    if !faults.lying.is_empty() {
        all.push(format!("lying: {}", nodes(&faults.lying)));
    }
    if let Some(cut) = &faults.partition {
        let side = nodes(&cut.nodes);
        all.push(if cut.one_way {
            format!("partition: {side} can receive but not send")
        } else {
            format!("partition: {side} cut off from the others")
        });
    }
    if let Some(delay) = &faults.delay {
        let whose = delay.nodes.as_deref().map_or("all nodes".into(), nodes);
        let mut text = format!("delay: {} ms", delay.ms);
        if delay.jitter_ms > 0 {
            let _ = write!(text, " and up to {} ms more", delay.jitter_ms);
        }
        if delay.loss > 0.0 {
            let _ = write!(text, ", {:.1} % lost", 100.0 * delay.loss);
        }
        all.push(format!("{text}, {whose}"));
    }
    if all.is_empty() { format!("no faults, {} nodes run", faults.running) } else { all.join("; ") }
}

/// Names nodes by their numbers, with neighbours as a range.
pub(crate) fn nodes(numbers: &[usize]) -> String {
    let mut runs: Vec<(usize, usize)> = Vec::new();
    for i in numbers {
        match runs.last_mut() {
            Some((_, last)) if *last + 1 == *i => *last = *i,
            _ => runs.push((*i, *i)),
        }
    }
    let show = |(first, last): &(usize, usize)| match last - first {
        0 => first.to_string(),
        1 => format!("{first} {last}"),
        _ => format!("{first}-{last}"),
    };
    let shown: Vec<String> = runs.iter().take(MAX_RANGES).map(show).collect();
    let more =
        if runs.len() > MAX_RANGES { format!(" ... ({})", numbers.len()) } else { String::new() };
    format!("node{} {}{more}", if numbers.len() == 1 { "" } else { "s" }, shown.join(" "))
}

#[cfg(test)]
mod tests {
    use super::*;
    use knhk_mesh_gateway::faults::{Cut, Delay};

    #[test]
    fn numbers_are_short_to_read() {
        assert_eq!(nodes(&[3]), "node 3");
        assert_eq!(nodes(&[0, 1, 3, 4, 5, 9]), "nodes 0 1 3-5 9");
        let odd: Vec<usize> = (0..40).map(|i| 2 * i).collect();
        assert_eq!(nodes(&odd), "nodes 0 2 4 6 8 10 12 14 16 18 20 22 ... (40)");
    }

    #[test]
    fn what_is_in_force_is_said_in_words() {
        let peace = InForce { agents: 10, running: 10, ..InForce::default() };
        assert_eq!(text(&peace), "no faults, 10 nodes run");
        assert!(!any(&peace));
        let cut = Some(Cut { nodes: vec![3, 8, 9], one_way: false });
        let nodes = None;
        let delay = Some(Delay { ms: 50, jitter_ms: 20, loss: 0.125, nodes });
        let all = InForce { killed: vec![1], running: 9, partition: cut, delay, ..peace };
        assert_eq!(
            text(&all),
            "killed: node 1; 9 of 10 run; partition: nodes 3 8 9 cut off from the others; \
             delay: 50 ms and up to 20 ms more, 12.5 % lost, all nodes"
        );
    }
}
