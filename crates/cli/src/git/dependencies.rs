//! The results from which a task with `--after` starts.

use std::collections::HashSet;

use knhk_mesh::tasks::Purpose;
use knhk_mesh_gateway::operations::GetTask;
use knhk_mesh_gateway::tasks::Task;

use super::command::refused;
use super::repository::Repository;
use super::task::{GitResult, GitTask, Oid, only_git_tasks};
use crate::control::batch;
use crate::control::link::Link;
use crate::control::payloads::Payload;
use crate::control::queues::Pages;
use crate::failure::{Code, Failure};

/// The id of a task, and the commit of its result.
pub(crate) type Dependency = (String, Oid);

/// Gets the base of `task` and the results of its dependencies into the clone. A dependency that is
/// no git task has only delayed it.
pub(crate) async fn obtain(
    repository: &Repository,
    link: &Link,
    (queue, task): (&str, &Task),
    base: &Oid,
) -> Result<Vec<Dependency>, Failure> {
    let lock = repository.lock().await?;
    repository.obtain(link, base).await?;
    drop(lock);
    let mut all = Vec::new();
    for (earlier, git) in only_git_tasks(find(link, queue, task).await?) {
        let result = import(repository, link, &earlier, &git).await.map_err(|mut why| {
            why.message = format!("the dependency {}: {why}", earlier.id);
            why
        })?;
        all.push((earlier.id, result.commit));
    }
    Ok(all)
}

/// Fails unless `authors` have signed all tasks whose results go into the start of `task`. Returns
/// those tasks.
pub(crate) async fn check_authors(
    link: &Link,
    (queue, task): (&str, &Task),
    authors: &[&str],
) -> Result<Vec<Task>, Failure> {
    let (mut all, mut seen, mut next) = (Vec::<Task>::new(), HashSet::new(), 0);
    let mut found = find(link, queue, task).await?;
    loop {
        all.extend(
            found.into_iter().filter(|it| GitTask::of(it).is_some() && seen.insert(it.number)),
        );
        let Some(earlier) = all.get(next) else { return Ok(all) };
        if !earlier.signed_by.as_deref().is_some_and(|node| authors.contains(&node)) {
            let author = earlier.author.as_deref().unwrap_or("an unknown node");
            let message = format!(
                "the dependency {} is from {author}, whom --author does not name",
                earlier.id
            );
            return Err(refused(&message, "add the task again without that dependency"));
        }
        found =
            if earlier.after.is_empty() { Vec::new() } else { find(link, queue, earlier).await? };
        next += 1;
    }
}

/// Gets the result of a task into the clone, or its unfinished work if it is not done.
pub(crate) async fn import(
    repository: &Repository,
    link: &Link,
    task: &Task,
    git: &GitTask,
) -> Result<GitResult, Failure> {
    let payload = if task.state == "done" {
        Payload::of(task, Purpose::Result)
    } else {
        Payload::of_checkpoint(task)
    };
    let bytes = payload.load(link).await?;
    let (result, bundle) = GitResult::parse(&bytes)?;
    let _lock = repository.lock().await?;
    repository.obtain(link, &git.base).await?;
    repository.import_result(bundle, &git.base, &result.commit).await?;
    if task.state != "done" {
        let chain = [
            &git.base,
            &result.start,
            result.head.as_ref().unwrap_or(&result.start),
            &result.commit,
        ];
        for pair in chain.windows(2) {
            if !repository.is_ancestor(pair[0], pair[1]).await {
                return Err(refused("its unfinished work is malformed", "retry the task"));
            }
        }
    }
    Ok(result)
}

/// Whether `result.start` is nothing but `base` merged with accepted results of the dependencies.
/// The worker names it, and must not hide a change in it.
pub(crate) async fn is_valid_start(
    repository: &Repository,
    link: &Link,
    (queue, task): (&str, &Task),
    base: &Oid,
    GitResult { start, commit, .. }: &GitResult,
) -> bool {
    let mut accepted = Vec::new();
    for (earlier, _) in only_git_tasks(find(link, queue, task).await.unwrap_or_default()) {
        let bytes = Payload::of(&earlier, Purpose::Result).load(link).await.unwrap_or_default();
        accepted.extend(GitResult::decode(&bytes).map(|(result, _)| result.commit));
    }
    // The first parent of a commit that merges an accepted result, and adds nothing.
    let before = async |merge: &str| {
        let ours = repository.resolve(&format!("{merge}^1")).await?;
        let theirs = repository.resolve(&format!("{merge}^2")).await;
        let theirs = theirs.filter(|commit| accepted.contains(commit))?;
        // This needs git 2.38.
        let expected =
            repository.git(&["merge-tree", "--write-tree", &ours, &theirs]).bounded().oid();
        let tree = repository.git(&["rev-parse", &format!("{merge}^{{tree}}")]).oid();
        (expected.await.ok()? == tree.await.ok()?).then_some(ours)
    };
    let mut at = start.clone();
    for _ in 0..=accepted.len() {
        if at == *base || accepted.contains(&at) {
            return repository.is_ancestor(base, &at).await
                && repository.is_ancestor(start, commit).await;
        }
        let Some(earlier) = before(&at).await else { break };
        at = earlier;
    }
    false
}

async fn find(link: &Link, queue: &str, task: &Task) -> Result<Vec<Task>, Failure> {
    let get = async |id: &str| link.call(GetTask::new(format!("{queue}/{id}"))).await;
    let mut all = Vec::new();
    // A task that is taken comes without its dependencies.
    for id in get(&task.id).await?.after {
        let found = match get(&id).await {
            Ok(earlier) if earlier.number < task.number => vec![earlier],
            Err(why) if !why.is(Code::NotFound) => return Err(why),
            _ => {
                let pages = Pages::new(link, queue, None).for_batch(Some(id.as_str()));
                let mut tasks = pages.matching(|earlier| earlier.number < task.number).await?;
                let index = |earlier: &Task| batch::index(&id, &earlier.id);
                tasks.retain(|earlier| index(earlier).is_some());
                let is_whole = tasks.iter().all(|earlier| index(earlier) < Some(tasks.len()));
                if is_whole { tasks } else { Vec::new() }
            }
        };
        if found.is_empty() || found.iter().any(|earlier| earlier.state != "done") {
            let message = format!("the queue no longer has the result of the dependency {id}");
            let help = "merge its branch, and add the task again without --after";
            return Err(refused(&message, help));
        }
        all.extend(found);
    }
    Ok(all)
}
