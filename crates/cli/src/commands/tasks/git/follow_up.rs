//! `task reply` to a finished git task: a new task that starts from the reviewed branch.

use knhk_mesh_gateway::operations::GetTask;
use knhk_mesh_gateway::queues::NewTask;
use knhk_mesh_gateway::tasks::Task;

use super::add;
use crate::control::link::Link;
use crate::control::worker;
use crate::failure::{Code, Failure};
use crate::git::repository::Repository;
use crate::git::task::{GitTask, branch, has_unfinished_work};
use crate::git::{self, dependencies};

/// Returns the id of the new task: `ID.2`, or the next one that is free.
pub(crate) async fn add(
    link: &Link,
    queue: &str,
    task: &Task,
    git: &GitTask,
    words: &str,
) -> Result<String, Failure> {
    if words.trim().is_empty() {
        return Err(Failure::new(Code::Usage, &"the reply is empty", "say what is to be changed"));
    }
    if task.state != "done" && !has_unfinished_work(task) {
        let help = format!("run `knhk-mesh task retry {queue} {}`, or add a new task", task.id);
        return Err(Failure::new(
            Code::Conflict,
            &format!("{} has left no work to continue from", task.id),
            &help,
        ));
    }
    let (repository, short) = (Repository::here().await?, branch(queue, &task.id));
    let name = format!("refs/heads/{short}");
    let tip = repository.resolve(&name).await.ok_or_else(|| {
        let failed = if task.state == "done" { "" } else { " --failed" };
        let help = format!("run `knhk-mesh task fetch {queue} {}{failed}` first", task.id);
        Failure::new(Code::NotFound, &format!("this clone has no branch {short}"), &help)
    })?;
    let result = dependencies::import(&repository, link, task, git).await?;
    if !repository.stems_from(&name, &tip, &result.commit).await {
        let message = format!("the branch {short} lacks the work of this task");
        let help = format!("run `knhk-mesh task fetch {queue} {} --failed` first", task.id);
        return Err(Failure::new(Code::Conflict, &message, &help));
    }
    repository.send_base(link, &name, &tip, None).await?;
    let earlier =
        String::from_utf8_lossy(&git::task::prompt(link, git).await?).trim_end().to_owned();
    let prompt = format!(
        "{earlier}\n\nThe work on this so far is in the current commit. Go on from it. \
         A reviewer says:\n\n{words}"
    );
    let mut new = NewTask::default();
    new.body = Some(add::body(link, &prompt, &tip, git.may_ask).await?[..].into());
    (new.attempts, new.limit_ms) = (Some(task.max_attempts), Some(task.limit_ms));
    (new.priority, new.weight) = (task.priority, task.weight);
    new.key.clone_from(&task.key);
    let mut number = 2;
    loop {
        let id = format!("{}.{number}", task.id);
        match link.call_retrying(GetTask::new(format!("{queue}/{id}"))).await {
            // The same reply again adds nothing.
            Ok(other) if other.body == new.body => return Ok(id),
            Err(why) if !why.is(Code::NotFound) => return Err(why),
            // A task that was cleared may have left its branch.
            Err(_) if repository.resolve(&branch(queue, &id)).await.is_none() => {
                let mut task = new.clone();
                task.id = Some(id.clone());
                match worker::add(link, queue, [task], |_| Ok(())).await {
                    // Another reply has taken the id meanwhile.
                    Err(why) if why.is(Code::Conflict) => {}
                    added => return added.map(|()| id),
                }
            }
            _ => {}
        }
        number += 1;
    }
}
