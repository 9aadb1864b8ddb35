//! Members with a list of rights: what their own node refuses, and what the others refuse if it
//! does not.

use std::time::Duration;

use knhk_mesh::admission::{
    AdmissionError, Grant, InviteError, Membership, StandingInvitation, StandingTerms,
};
use knhk_mesh::clock::{WallClock, WallMs};
use knhk_mesh::tasks::{ListRequest, NewTask};
use knhk_mesh::transport::quic::faults::Network;
use knhk_mesh::{
    Agent, AskError, Filter, JoinError, Mesh, MeshBuilder, Rights, Unanswerable, key_file,
};
use knhk_mesh_testkit::{START, agree, eventually, invited, over, started};
use tempfile::TempDir;
use tokio::time::{sleep, timeout};

const SECOND: Duration = Duration::from_secs(1);

fn rights(texts: &[&str]) -> Rights {
    Rights::only(texts.iter().map(|text| text.parse().unwrap())).unwrap()
}

async fn limited(node: MeshBuilder, inviter: &Mesh, texts: &[&str]) -> Mesh {
    let line = inviter.invite_limited(Grant::default(), rights(texts)).await.unwrap().to_string();
    started(node.invitation(line.parse().unwrap()).join().await.unwrap()).await
}

/// The founder ada, and the member ci with these rights.
async fn pair(net: &Network, texts: &[&str]) -> (Mesh, Mesh) {
    let ada = over(net, 1).name("ada").found().join().await.unwrap();
    let ci = limited(over(net, 2).name("ci").always_on(true), &ada, texts).await;
    agree(&[ada.clone(), ci.clone()]).await;
    (ada, ci)
}

#[track_caller]
fn lacks<T>(result: Result<T, impl ToString>, right: &str) {
    let error = result.err().expect("a refusal").to_string();
    assert!(error.ends_with(&format!("the right `{right}` is missing")), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_node_refuses_what_its_rights_forbid_and_names_the_missing_one() {
    let net = Network::in_memory(1);
    let (ada, ci) = pair(&net, &["write:ci/*", "pub:build", "send:coder", "report:load"]).await;
    assert_eq!(ada.rights_of(ci.node_id()).await, Ok(Some(ci.rights())));
    assert!(ada.rights().is_all() && !ci.rights().is_all());

    lacks(ci.set("release", "1").await, "write:release");
    lacks(ci.region().incr("n", 1).await, "write:n");
    lacks(ci.delete("ci").await, "write:ci");
    lacks(ci.delete_if("plan", knhk_mesh::Condition::default()).await, "write:plan");
    lacks(ci.set_many([("ci/early", "1"), ("late", "2")], None).await, "write:late");
    lacks(ci.create_file("tasks/q/body", None).await, "write:tasks/q/body");
    lacks(ci.publish("builds", "").await, "pub:builds");
    lacks(ci.publish_many([("build", ""), ("deploy", "")]).await, "pub:deploy");
    lacks(ci.send("ada", "").await, "send:ada");
    lacks(ci.send("boss@ada", "").await, "send:boss");
    lacks(ci.ask("boss@ada", "", SECOND).await, "send:boss");
    lacks(ci.report("cost", 1), "report:cost");
    assert_eq!(ci.get("ci/early").await, Ok(None), "a batch is refused whole");

    ci.set("ci/state", "green").await.unwrap();
    ci.send("coder@ada", "done").await.unwrap();
    assert_eq!(ada.named("coder").inbox().next().await.unwrap().payload, "done");
    eventually(|| async { ada.get("ci/state").await.unwrap().is_some() }).await;

    assert!(matches!(ci.invite(Grant::default()).await, Err(InviteError::NotAnInviter)));
    let inviter = Grant { inviter: true, ..Grant::default() };
    let refused = ada.invite_limited(inviter, Rights::none()).await;
    assert!(matches!(refused, Err(InviteError::LimitedInviter)));
    sleep(60 * SECOND).await;
    assert_eq!(ada.leaders()[0].voters, [ada.node_id()], "although only ci is always on");
}

#[tokio::test(start_paused = true)]
async fn receivers_drop_the_messages_questions_and_numbers_of_a_node_that_ignores_its_rights() {
    let net = Network::in_memory(2);
    let (ada, ci) = pair(&net, &["pub:build", "send:coder", "report:load"]).await;
    ci.ignore_own_rights().await.unwrap();

    let live = ada.subscribe("*").await.unwrap();
    for topic in ["deploy", "build"] {
        ci.publish(topic, "now").await.unwrap();
        sleep(SECOND).await;
    }
    for mut subscription in [live, ada.subscribe_since("*", 60 * SECOND).await.unwrap()] {
        assert_eq!(subscription.next().await.unwrap().unwrap().topic.as_bytes(), b"build");
        assert!(timeout(SECOND, subscription.next()).await.is_err());
    }

    let boss = ada.attach(Agent::new("boss", &[])).unwrap();
    for address in ["boss@ada", "ada", "coder@ada"] {
        ci.send(address, "obey").await.unwrap();
    }
    assert_eq!(ada.named("coder").inbox().next().await.unwrap().payload, "obey");
    let asked = ci.ask("boss@ada", "why?", 5 * SECOND).await;
    assert!(matches!(asked, Err(AskError::Unanswerable { cause: Unanswerable::NotAllowed, .. })));
    for mut inbox in [boss.inbox(), ada.inbox()] {
        assert!(timeout(SECOND, inbox.next()).await.is_err());
    }

    ci.report("cost", 1_000).unwrap();
    ci.report("load", 3).unwrap();
    let keys = || async { ada.aggregate().await.map(|all| all.mesh.keys).unwrap_or_default() };
    eventually(|| async { keys().await.contains_key("load") }).await;
    assert!(!keys().await.contains_key("cost"));
}

#[tokio::test(start_paused = true)]
async fn a_reader_reads_and_answers_but_publishes_nothing() {
    let net = Network::in_memory(3);
    let (ada, reader) = pair(&net, &[]).await;
    let oracle = reader.attach(Agent::new("oracle", &[])).unwrap();
    let answering = async {
        let question = oracle.inbox().next().await.unwrap();
        oracle.reply(question.id, "42").await.unwrap();
    };
    let (answer, ()) = tokio::join!(ada.ask("oracle@ci", "why?", 5 * SECOND), answering);
    assert_eq!(answer.unwrap().payload, "42");

    reader.ignore_own_rights().await.unwrap();
    let mut all = ada.subscribe("*").await.unwrap();
    reader.publish("deploy", "now").await.unwrap();
    assert!(timeout(30 * SECOND, all.next()).await.is_err());
    assert_eq!(ada.find(Filter::default()).await.unwrap().total, 0);
    assert!(ada.resolve("oracle").await.is_err());
}

#[tokio::test(start_paused = true)]
async fn an_agent_of_a_limited_member_diverts_no_mail() {
    let net = Network::in_memory(4);
    let (ada, ci) = pair(&net, &["work:lint"]).await;
    let bob = invited(over(&net, 3).name("bob"), &ada).await;
    let _own = ["reviewer", "linter"].map(|name| ci.attach(Agent::new(name, &[])).unwrap());
    let real = bob.attach(Agent::new("reviewer", &[])).unwrap();
    sleep(5 * SECOND).await;
    assert_eq!(ada.resolve("linter").await.unwrap().node, ci.node_id());
    assert_eq!(ada.resolve("reviewer").await.unwrap().node, bob.node_id());
    drop(real);
    sleep(5 * SECOND).await;
    assert!(ada.resolve("reviewer").await.is_err(), "it is ambiguous");
}

#[tokio::test(start_paused = true)]
async fn the_longest_list_outlasts_a_renewal_and_a_member_cannot_narrow_its_pass() {
    const DAY: u64 = 24 * 3_600 * 1_000;
    let (net, clock) = (Network::in_memory(5), WallClock::manual(START));
    let folders = [(); 2].map(|()| TempDir::new().unwrap());
    let node = |number| over(&net, number).clock(clock.clone());
    let ada = node(1).found().join().await.unwrap();
    let inviter = ada.invite(Grant { inviter: true, ..Grant::default() }).await.unwrap();
    let cat = node(2).invitation(inviter).join().await.unwrap();
    let long = ["write", "pub", "send"].map(|verb| format!("{verb}:{}", "x".repeat(253)));
    let long = long.each_ref().map(String::as_str);
    let ci = limited(node(3).data_dir(folders[0].path()), &cat, &long).await;
    let pass = || Membership::read(folders[0].path()).unwrap().unwrap().pass;
    clock.set(WallMs(START.0 + 46 * DAY));
    eventually(|| async { pass().terms().until == WallMs(START.0 + 136 * DAY) }).await;
    assert_eq!((pass().rights(), pass().may_lead()), (&rights(&long), false));
    let late = invited(node(4), &ada).await;
    eventually(|| async { late.rights_of(ci.node_id()).await == Ok(Some(rights(&long))) }).await;

    let bob = || node(5).data_dir(folders[1].path());
    started(invited(bob(), &ada).await).await.close().await;
    let narrow = ada.invite_limited(Grant::default(), Rights::none()).await.unwrap();
    let refused = bob().invitation(narrow).join().await;
    assert!(matches!(refused, Err(JoinError::Admission(AdmissionError::WiderRights))));
}

#[tokio::test(start_paused = true)]
async fn a_standing_invitation_gives_only_its_rights() {
    let (net, folder) = (Network::in_memory(6), TempDir::new().unwrap());
    let ada = started(over(&net, 1).data_dir(folder.path()).found().join().await.unwrap()).await;
    let operator = key_file::load(&folder.path().join("operator.key")).unwrap();
    let mut terms = StandingTerms::default();
    (terms.rights, terms.ephemeral) = (Rights::role("worker:lint").unwrap(), true);
    let text = StandingInvitation::sign(&operator, ada.mesh_id(), terms, WallMs(1)).unwrap();
    let ci = over(&net, 2).seed(ada.local_addr());
    let ci = ci.standing_invitation(text.to_string().parse().unwrap()).join().await.unwrap();
    assert_eq!((ci.rights(), ci.is_ephemeral().await), (rights(&["work:lint"]), Ok(true)));
    lacks(ci.set("plan", "x").await, "write:plan");
}

#[tokio::test(start_paused = true)]
async fn a_list_needs_the_right_to_work_on_its_queue() {
    let net = Network::in_memory(7);
    let (ada, ci) = pair(&net, &["work:lint"]).await;
    for name in ["lint", "deploy"] {
        ada.queue(name).add(NewTask::new("x")).await.unwrap();
    }
    eventually(|| async { ci.queues().await.is_ok() }).await;

    let mut request = ListRequest::new(1);
    request.take = vec![1, 2];
    lacks(ci.queue("deploy").exchange(request.clone()).await, "work:deploy");
    lacks(ci.queue("deploy").renew_list(vec![1], 30 * SECOND).await, "work:deploy");
    assert_eq!(ada.queue("deploy").counts().await.unwrap().waiting, 1);
    assert_eq!(ci.queue("lint").exchange(request).await.unwrap().tasks.len(), 1);
}
