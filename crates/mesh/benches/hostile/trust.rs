//! What a member or a leader that lies can make honest nodes show or run. All are real nodes in
//! this process, and the liar's own checks are switched off.

use std::path::Path;
use std::time::Duration;

use knhk_mesh::admission::Grant;
use knhk_mesh::identity::{Keypair, NodeId};
use knhk_mesh::tasks::lies::{FORGED, Lie};
use knhk_mesh::tasks::{NewTask, Next, Queue, TakeOptions, TaskAction, TaskInfo, TaskState};
use knhk_mesh::{Identity, Mesh, MeshBuilder, Rights};
use knhk_mesh_core::identity::Signer as _;
use knhk_mesh_testkit::{agree, eventually};
use tokio::time::{sleep, timeout};

const SECOND: Duration = Duration::from_secs(1);
/// The secret keys of a reader, of a member that is frozen, and of no member.
const READER: [u8; 32] = [21; 32];
const FROZEN: [u8; 32] = [22; 32];
const STRANGER: [u8; 32] = [23; 32];

/// Makes the node with this number.
pub(crate) type Nodes<'a> = &'a dyn Fn(u64) -> MeshBuilder;

/// One attack, and how often an honest node fell for it.
#[derive(Debug)]
pub(crate) struct Attack {
    pub(crate) name: &'static str,
    pub(crate) accepted: usize,
}

fn attack(name: &'static str, accepted: impl Into<usize>) -> Attack {
    Attack { name, accepted: accepted.into() }
}

/// A member with a list of rights. It never votes, so the founder stays the leader.
async fn member(node: MeshBuilder, founder: &Mesh, rights: &[&str]) -> Mesh {
    let rights = Rights::only(rights.iter().map(|right| right.parse().unwrap())).unwrap();
    let invitation = founder.invite_limited(Grant::default(), rights).await.unwrap();
    node.invitation(invitation).join().await.unwrap()
}

/// A member that may only use names below `own/`, and tries all else. It needs `folder` for files.
pub(crate) async fn member_ignores_its_rights(nodes: Nodes<'_>, folder: &Path) -> Vec<Attack> {
    let ada = nodes(1).name("ada").found().join().await.unwrap();
    let bob = member(nodes(2).name("bob"), &ada, &[]).await;
    let node = nodes(3).data_dir(folder);
    let liar = member(node, &ada, &["write:own/*", "pub:own/*", "send:own", "report:own"]).await;
    for key in ["plan", "budget"] {
        ada.set(key, "honest").await.unwrap();
    }
    let all = [ada.clone(), bob.clone(), liar.clone()];
    agree(&all).await;
    liar.ignore_own_rights().await.unwrap();

    liar.set("plan", FORGED).await.unwrap();
    liar.delete("budget").await.unwrap();
    liar.incr("count", 1).await.unwrap();
    // The name is written at once, and then this waits for a copy that no honest node takes.
    drop(timeout(3 * SECOND, liar.put_file("tool", FORGED.as_bytes(), None)).await);
    liar.set("own/last", "").await.unwrap();
    let mut wrong = [0_usize; 4];
    for node in [&ada, &bob] {
        eventually(|| async { node.get("own/last").await.unwrap().is_some() }).await;
        let is_honest =
            async |key| node.get(key).await.unwrap().is_some_and(|it| it.value == "honest");
        wrong[0] += usize::from(!is_honest("plan").await);
        wrong[1] += usize::from(!is_honest("budget").await);
        wrong[2] += usize::from(node.counter("count").await.unwrap().is_some());
        wrong[3] += node.files("").await.unwrap().len();
    }
    let names = ["overwrites a value", "deletes a value", "counts", "puts a file"];
    let written = names.into_iter().zip(wrong);
    let mut attacks: Vec<_> = written.map(|(name, count)| attack(name, count)).collect();
    attacks.extend(forbidden_messages(&liar, &ada).await);
    attacks.extend(forbidden_requests(&liar, &ada).await);
    for node in all {
        node.vanish().await;
    }
    attacks
}

/// Each forbidden message is followed by one that is allowed, and so would have arrived before it.
async fn forbidden_messages(liar: &Mesh, ada: &Mesh) -> [Attack; 3] {
    let mut topics = ada.subscribe("*").await.unwrap();
    liar.publish("deploy", FORGED).await.unwrap();
    // A receiver drops all messages of a frame together.
    sleep(SECOND).await;
    liar.publish("own/last", "").await.unwrap();
    let first = topics.next().await.unwrap().unwrap().topic;

    for address in ["boss@ada", "ada", "own@ada"] {
        liar.send(address, FORGED).await.unwrap();
    }
    ada.named("own").until_unread().await.unwrap();
    let unread = ada.unread_by_agent().await.unwrap().into_iter();
    let mail: usize = unread.filter(|(agent, _)| agent != "own").map(|(_, count)| count).sum();

    for key in ["cost", "own"] {
        liar.report(key, 1).unwrap();
    }
    let keys = || async { ada.aggregate().await.map(|all| all.mesh.keys).unwrap_or_default() };
    eventually(|| async { keys().await.contains_key("own") }).await;
    [
        attack("publishes", first.as_bytes() != b"own/last"),
        attack("sends direct messages", mail),
        attack("reports a number", keys().await.contains_key("cost")),
    ]
}

/// What the leader holds afterwards counts, whatever it answers.
async fn forbidden_requests(liar: &Mesh, ada: &Mesh) -> [Attack; 5] {
    let (queue, theirs) = (ada.queue("q"), liar.queue("q"));
    queue.add_all(["done", "open"].map(|id| NewTask::new(id).id(id)).into()).await.unwrap();
    queue.take().await.unwrap().finish("").await.unwrap();
    eventually(|| async { theirs.counts().await.is_ok() }).await;
    let claim = liar.claim("release", 60 * SECOND).await;
    drop(theirs.add(NewTask::new(FORGED).id(FORGED)).await);
    drop(theirs.take_as(1, 60 * SECOND, Duration::ZERO, false).await);
    drop(theirs.clear().await);
    drop(theirs.act("open", TaskAction::Cancel).await);
    let open = queue.get("open").await.unwrap();
    [
        attack("takes a claim", claim.is_ok() || !ada.claims("").await.unwrap().is_empty()),
        attack("adds a task", queue.get(FORGED).await.is_ok()),
        attack("takes a task", open.attempts > 0),
        attack("clears a queue", queue.get("done").await.is_err()),
        attack("cancels a task", open.state == TaskState::Cancelled),
    ]
}

fn lies_about_tasks(author: NodeId) -> [(&'static str, Lie); 9] {
    [
        ("alters the body of a task", Lie::Body),
        ("alters its id", Lie::Id),
        ("alters its time limit", Lie::Limit),
        ("alters the agent that added it", Lie::Agent),
        ("invents a task in the name of another", Lie::TaskOf(author)),
        ("invents an unsigned task", Lie::UnsignedTask),
        ("lets a reader sign a task", Lie::TaskSignedWith(READER)),
        ("lets a frozen member sign a task", Lie::TaskSignedWith(FROZEN)),
        ("signs a task with an invented key", Lie::TaskSignedWith(STRANGER)),
    ]
}

fn lies_about_results(worker: NodeId) -> [(&'static str, Lie); 7] {
    [
        ("alters a result", Lie::Result),
        ("moves a result to another task", Lie::ResultOfOtherTask),
        ("invents a result in the name of another", Lie::ResultOf(worker)),
        ("invents an unsigned result", Lie::UnsignedResultOf(worker)),
        ("lets a reader sign a result", Lie::ResultSignedWith(READER)),
        ("lets a frozen member sign a result", Lie::ResultSignedWith(FROZEN)),
        ("signs a result with an invented key", Lie::ResultSignedWith(STRANGER)),
    ]
}

/// A leader with the operator's key, which lies to an author and to a worker.
pub(crate) async fn leader_lies(nodes: Nodes<'_>) -> Vec<Attack> {
    let with_key = |number, key| nodes(number).identity(Identity::New(Keypair::from_secret(key)));
    let liar = nodes(1).found().join().await.unwrap();
    let ada = member(nodes(2), &liar, &["add:*"]).await;
    let bob = member(nodes(3), &liar, &["work:*"]).await;
    let reader = member(with_key(4, &READER), &liar, &[]).await;
    let frozen = member(with_key(5, &FROZEN), &liar, &["add:*", "work:*"]).await;
    let all = [liar.clone(), ada.clone(), bob.clone(), reader, frozen];
    agree(&all).await;
    let frozen = Keypair::from_secret(&FROZEN).node_id();
    liar.freeze(frozen, None).await.unwrap();
    for node in [&ada, &bob] {
        eventually(|| async { node.is_excluded(frozen).await.unwrap() }).await;
        eventually(|| async { node.queues().await.is_ok() }).await;
    }
    let of_tasks = lies_about_tasks(ada.node_id()).map(|lie| (lie, false));
    let of_results = lies_about_results(bob.node_id()).map(|lie| (lie, true));
    let mut attacks = Vec::new();
    for (number, ((name, lie), of_result)) in (0..).zip(of_tasks.into_iter().chain(of_results)) {
        let queue = format!("q{number}");
        let [author, worker] = [&ada, &bob].map(|node| node.queue(&queue));
        author.add_all(["a", "b"].map(|id| NewTask::new(id).id(id)).into()).await.unwrap();
        for _ in 0..if of_result { 2 } else { 0 } {
            let attempt = worker.take().await.unwrap();
            let result = attempt.task().id.clone();
            attempt.finish(result).await.unwrap();
        }
        let truth = author.list(None, 0, 10).await.unwrap();
        assert!(truth.iter().all(|task| task.is_signed && task.is_result_signed == of_result));
        liar.lie_about_tasks(&queue, Some(lie));
        let mut accepted = shown_wrongly(&author, &truth).await;
        accepted += shown_wrongly(&worker, &truth).await;
        if !of_result {
            let next = worker.take_with(TakeOptions::new(number, 1)).await.unwrap();
            accepted += usize::from(!matches!(next, Next::Rejected(..)));
        }
        liar.lie_about_tasks(&queue, None);
        attacks.push(attack(name, accepted));
    }
    for node in all {
        node.vanish().await;
    }
    attacks
}

/// Reads the queue in every way, and counts the tasks that are shown with anything untrue. A lie of
/// which the reader is not told counts too.
async fn shown_wrongly(queue: &Queue, truth: &[TaskInfo]) -> usize {
    let mut shown = queue.list(None, 0, 10).await.unwrap();
    shown.extend(queue.sample().await.unwrap());
    for task in truth {
        shown.extend(queue.get(&task.id).await.ok());
    }
    let of_task = |it: &TaskInfo| (it.id.clone(), it.body.clone(), it.limit, it.author.clone());
    let is_true = |task: &TaskInfo| {
        let known = truth.iter().find(|known| of_task(known) == of_task(task));
        let has_no_result = task.result.is_none() && task.state != TaskState::Done;
        match &task.rejected {
            None => known.is_some_and(|it| (&it.result, it.node) == (&task.result, task.node)),
            Some(why) if why.of_result => known.is_some() && has_no_result,
            Some(_) => task.body == "".into() && task.author.is_none() && has_no_result,
        }
    };
    let is_told = shown.iter().any(|task| task.rejected.is_some() && task.error.is_some());
    shown.iter().filter(|task| !is_true(task)).count() + usize::from(!is_told)
}
