//! Agents are found from other nodes, and their numbers add up.

use std::time::Duration;

use knhk_mesh::config::{Config, Level};
use knhk_mesh::transport::memory::MemoryHub;
use knhk_mesh::{Agent, AgentError, AgentState, Filter, Mesh};
use knhk_mesh_testkit::{InTime, agree, eventually, on, swarm, virtual_clock};

fn in_state(state: AgentState) -> Filter {
    Filter { state: Some(state), ..Filter::default() }
}

#[tokio::test(start_paused = true)]
async fn few_agents_are_found_in_the_index_and_their_addresses_work() {
    let nodes = swarm(&MemoryHub::new(), 3).await;
    let eve = nodes[0].attach(Agent::new("eve", &["rust"])).unwrap();
    let again = nodes[0].attach(Agent::new("eve", &[]));
    assert_eq!(again.unwrap_err(), AgentError::Taken("eve".into()));
    let count = async |state| nodes[1].find(in_state(state)).await.unwrap().agents.len();
    eve.set_state(AgentState::Waiting, "for a review").unwrap();
    eventually(|| async { count(AgentState::Waiting).await == 1 }).await;
    let found = nodes[1].find(Filter::default()).await.unwrap();
    assert_eq!((found.asked, &found.agents[0].agent.note[..]), (0, "for a review"));
    // All three nodes have the same name.
    nodes[1].send(&found.agents[0].address, "done").await.unwrap();
    assert_eq!(eve.inbox().next().in_time().await.unwrap().payload, "done");
    drop(eve);
    eventually(|| async { count(AgentState::Gone).await == 1 }).await;
    assert_eq!(nodes[1].find(Filter::default()).await.unwrap().total, 0);
    let _back = nodes[0].attach(Agent::new("eve", &[])).unwrap();
    eventually(|| async { count(AgentState::Idle).await == 1 }).await;
    nodes[0].close().await;
    eventually(|| async { count(AgentState::Asleep).await == 1 }).await;
}

#[tokio::test(start_paused = true)]
async fn only_nodes_whose_counts_match_are_asked_and_no_more_than_needed() {
    let nodes = swarm(&MemoryHub::new(), 4).await;
    let attach = |i: usize| nodes[1 + i % 3].attach(Agent::new(i.to_string(), &["code"])).unwrap();
    let agents = Vec::from_iter((0..900).map(attach));
    agents[500].set_state(AgentState::Waiting, "").unwrap();
    let find = async |filter| {
        let found = nodes[0].find(filter).await.unwrap();
        (found.total, found.agents.len(), found.asked)
    };
    let first = |limit| Filter { limit, ..Filter::default() };
    eventually(|| async { find(first(0)).await == (900, 0, 0) }).await;
    assert_eq!(find(first(200)).await, (900, 200, 1));
    assert_eq!(find(first(1_000)).await, (900, 900, 3));
    assert_eq!(find(in_state(AgentState::Waiting)).await, (1, 1, 1));
    assert_eq!(find(Filter { skill: Some("cook".into()), ..first(9) }).await, (0, 0, 0));
}

#[tokio::test(start_paused = true)]
async fn sleeping_agents_only_fill_what_running_ones_leave_of_the_limit() {
    let nodes = swarm(&MemoryHub::new(), 3).await;
    let mut agents = Vec::new();
    for (node, sleeping) in nodes.iter().zip([200, 20, 200]) {
        for n in 0..sleeping {
            let agent = Agent { state: AgentState::Asleep, ..Agent::new(format!("a{n}"), &[]) };
            agents.push(node.attach(agent).unwrap());
        }
        agents.push(node.attach(Agent::new("zoe", &[])).unwrap());
    }

    let find = async |limit| nodes[0].find(Filter { limit, ..Filter::default() }).await.unwrap();
    eventually(|| async { find(0).await.total == 423 }).await;
    agree(&nodes).await;
    for limit in [3, 10, 423] {
        let found = find(limit).await.agents;
        assert_eq!(found.len(), limit);
        assert!(found[..3].iter().all(|it| it.agent.name == "zoe"), "{:?}", &found[..3]);
    }
}

#[tokio::test(start_paused = true)]
async fn totals_survive_new_coordinators_and_end_with_the_last_agent() {
    let hub = MemoryHub::new();
    let clock = virtual_clock();
    let first = on(&hub, 0).clock(clock.clone()).join().await.unwrap();
    first.init_leaders(None).await.unwrap();
    let agents = ["a", "b"].map(|name| first.attach(Agent::new(name, &[])).unwrap());
    assert_eq!(agents[0].report("rate", f64::NAN), Err(AgentError::Number));
    agents[0].report_weighted("rate", 1.0, 3.0).unwrap();
    agents[1].report("rate", 0).unwrap();
    let average = async |node: &Mesh| Some(node.aggregate().await.ok()?.mesh.keys.get("rate")?.avg);
    eventually(|| async { average(&first).await == Some(0.75) }).await;
    let mut others = Vec::new();
    for i in 1..4 {
        let node = on(&hub, i)
            .configure(|all| *all = Config { level: Level::Coordinator, ..Config::default() });
        others.push(node.clock(clock.clone()).seed(first.local_addr()).join().await.unwrap());
    }
    eventually(|| async { !first.leaders()[0].voters.contains(&first.node_id()) }).await;
    agents[1].report("rate", 5).unwrap();
    eventually(|| async { average(&others[0]).await == Some(2.0) }).await;
    for _ in 0..100 {
        tokio::time::sleep(Duration::from_millis(110)).await;
        let totals = first.aggregate().await.unwrap().mesh;
        assert!(totals.coverage() == 1.0 && totals.age.as_secs() < 4, "{totals:?}");
    }
    drop(agents);
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert_eq!(first.aggregate().await.unwrap().mesh.keys.len(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_number_that_is_withdrawn_leaves_the_totals_and_the_others_stay() {
    let node = on(&MemoryHub::new(), 0).clock(virtual_clock()).join().await.unwrap();
    node.init_leaders(None).await.unwrap();
    let [first, second] = ["a", "b"].map(|name| node.attach(Agent::new(name, &[])).unwrap());
    first.report("load", 1).unwrap();
    first.report("cost", 7).unwrap();
    second.report("load", 3).unwrap();
    let average = async |key: &str| Some(node.aggregate().await.ok()?.mesh.keys.get(key)?.avg);
    eventually(|| async { average("load").await == Some(2.0) }).await;

    first.withdraw_number("load");
    eventually(|| async { average("load").await == Some(3.0) }).await;
    assert_eq!(average("cost").await, Some(7.0));
}

#[tokio::test(start_paused = true)]
async fn a_node_refuses_agents_beyond_its_limit_until_one_detaches() {
    const MOST: usize = 16_384;
    let node = on(&MemoryHub::new(), 0).join().await.unwrap();
    let attach = |number: usize| node.attach(Agent::new(number.to_string(), &[]));
    let mut agents = Vec::from_iter((0..MOST).map(|number| attach(number).unwrap()));

    let refused = attach(MOST).unwrap_err();
    assert!(matches!(refused, AgentError::TooMany { most: MOST, .. }), "{refused:?}");
    agents.pop();
    assert!(attach(MOST).is_ok());
}
