//! What a run checks. Each rule quotes the sentence of the manual that promises it.

use std::fmt::Display;
use std::time::Duration;

use knhk_mesh_machine::now;
use tokio::time::{sleep, timeout};

use crate::report::{self, Failure};

/// How long a mesh without faults gets to make a rule true. Its longest backoffs are shorter.
const SETTLE_WITHIN: Duration = Duration::from_secs(150);

/// A guarantee of the manual.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Rule {
    /// Its name in reports.
    pub name: &'static str,
    /// The file that promises it, from the root of the repository.
    pub file: &'static str,
    /// Words of that file.
    pub quote: &'static str,
}

macro_rules! rules {
    ($($constant:ident: $file:literal, $quote:literal;)*) => {
        $(
            #[doc = $quote]
            pub const $constant: Rule =
                Rule { name: stringify!($constant), file: $file, quote: $quote };
        )*
        /// All rules.
        pub const ALL: &[Rule] = &[$($constant),*];
    };
}

rules! {
    WRITES_STAY: "docs/reference/storage.md", "loses no acknowledged write or direct message";
    DELETIONS_HOLD: "docs/reference/values.md", "A deleted value can return only in these cases";
    NODES_CONVERGE: "docs/reference/values.md", "Every node holds all keys of the mesh";
    NODES_RESTART: "docs/RECOVERY.md", "A machine that only restarts needs nothing.";
    MESSAGES_ONCE: "docs/reference/messages.md",
        "A message is on the disk of the sender when `send` returns, and is delivered once";
    MESSAGES_IN_ORDER: "docs/reference/messages.md", "The messages of one node arrive in order";
    GAPS_ARE_REPORTED: "docs/reference/messages.md",
        "`sub` says on standard error if some are missing";
    FILES_STAY: "docs/reference/files.md", "Two permanent members hold the bytes";
    TOPICS_ARRIVE: "docs/internals/explore.md", "every subscriber gets every message";
    COPIES_ARE_SPREAD: "docs/internals/explore.md", "are in different failure domains";
    OUTAGES_ARE_NOTICED: "docs/internals/explore.md", "its members are offline within a minute";
    OUTAGES_ARE_SURVIVED: "docs/internals/explore.md", "Writes, claims and reads of files go on";
    REGIONS_KEEP_THEIR_DATA: "docs/reference/cli.md", "only the nodes of that region hold";
    ONE_HOLDER: "docs/reference/claims.md", "of all who ask for it, one gets it";
    FENCES_RISE: "docs/reference/claims.md", "a number that is greater than all earlier ones";
    DONE_STAYS_DONE: "docs/reference/claims.md", "is done, and nobody gets it for 30 days";
    SMOOTH_RESTARTS: "docs/reference/claims.md",
        "A leader that stops transfers the leadership first, and claims wait";
    TASKS_STAY: "docs/reference/tasks.md",
        "An acknowledged task, or a result of up to 4,096 bytes, is on the disks of a majority";
    ONE_RESULT: "docs/reference/tasks.md",
        "That result counts unless another worker has taken the task meanwhile";
    LOST_LISTS_GO_SINGLY: "docs/internals/explore.md", "is never in a list again";
    DEPENDENCIES_FIRST: "docs/reference/tasks.md",
        "the task starts when this task or batch is done";
    CHECKPOINTS_STAY: "docs/reference/tasks.md", "Each later attempt gets the last one";
    REPLIES_STAY: "docs/reference/tasks.md", "each attempt gets all replies";
    THROTTLES_HOLD: "docs/reference/tasks.md",
        "A throttle holds for all workers together, through elections";
    WORK_GOES_ON: "docs/reference/claims.md",
        "Claims and tasks need more than half of the voters, and a link with the leader";
    REPAIRS_WORK: "docs/RECOVERY.md", "If the command or its node is interrupted, run it again.";
    PROBLEMS_ARE_REPORTED: "docs/internals/explore.md", "A node that cannot work reports a problem";
    NO_CLOCK_IS_BLAMED: "docs/internals/explore.md", "Delay is not reported as a wrong clock";
    SYNCED_FIRST: "docs/internals/explore.md",
        "Nothing is promised to a peer or a caller before it is synced";
    OTHERS_ARE_SYNCED: "docs/reference/storage.md",
        "the records of other nodes that arrived in the last 5 s";
    RAFT_IS_SAFE: "docs/internals/explore.md", "Raft's safety properties hold at each step";
    TABLES_AGREE: "docs/internals/explore.md", "have equal tables at equal indexes";
    LEARNERS_STORE: "docs/reference/claims.md",
        "the leader answers a request only after the learner has stored it";
    COMMITS_RESUME: "docs/internals/explore.md", "gets a commit within 5 s";
    COPIES_MERGE: "docs/reference/claims.md", "is merged into it automatically";
    MERGED_TASKS_RUN: "docs/reference/claims.md",
        "is added, with its body, dependencies, key, subtasks and steps";
    CLAIMS_END: "docs/reference/claims.md", "so the name becomes free if the holder dies";
    BURSTS_ARE_SERVED: "docs/internals/explore.md", "no claim of a burst fails with `no_majority`";
    REQUESTS_ARE_RESENT: "docs/adr/0088-link-budget-and-request-table.md",
        "its open requests are sent again on the next one";
    READS_ARE_CURRENT: "docs/internals/explore.md", "A read never goes back behind a write";
    LOSSES_ARE_REPORTED: "docs/reference/storage.md", "and `status` reports `writes_displaced`";
    SENT_IS_TRUE: "docs/reference/messages.md", "shows how far each message has got";
    TASK_COMMANDS_WORK: "docs/internals/explore.md", "Cancelling, retrying and clearing a task";
    RESULTS_EXPIRE: "docs/reference/tasks.md", "and are kept for seven days";
    RIGHTS_HOLD: "docs/reference/members.md",
        "If a manipulated node sends it all the same, the other nodes ignore it";
    FREEZES_HIDE: "docs/reference/members.md",
        "cuts a member off and hides what it did. It deletes nothing";
    VERSION_FOLLOWS_MEMBERS: "docs/internals/explore.md",
        "rises when all members read a higher one";
    UPDATES_ARE_KEPT: "docs/reference/values.md", "loses no edit of another `update`";
    SUBTASKS_RUN_ONCE: "docs/reference/subtasks.md", "A subtask that is done never runs again";
    PARENTS_WAIT: "docs/reference/subtasks.md",
        "When the last subtask has ended, the parent is ready again, for any worker";
    WAITS_ARE_FREE: "docs/reference/subtasks.md", "The attempt ends, and does not count";
    CANCELS_REACH_ALL: "docs/reference/subtasks.md", "are cancelled, with all their descendants";
    RETRIES_REACH_ALL: "docs/reference/subtasks.md",
        "run again if they have failed or were cancelled";
    SUBTASKS_ARE_KEPT: "docs/reference/subtasks.md",
        "keep their results, also through `task clear`";
    ROUNDS_RUN_AGAIN: "docs/reference/subtasks.md", "a loop gets new results in every round";
    QUESTIONS_SHOW_AT_ROOTS: "docs/reference/subtasks.md",
        "The question of any subtask shows at its root";
    KEYS_ARE_HELD: "docs/reference/tasks.md",
        "A task holds its key from its first start until it ends";
    KEYS_GO_IN_ORDER: "docs/reference/tasks.md", "Then the oldest task with that key goes next";
    KEYS_AWAIT_STOPS: "docs/internals/explore.md",
        "No task begins while a cancelled or forgotten attempt of its key may still run";
    LAST_RESULT_IS_NEWEST: "docs/internals/explore.md",
        "Each start of a task gets the result of the newest done task of its key";
    STEPS_STAY: "docs/internals/explore.md", "A stored step never runs again, and never changes";
    SIGNALS_COUNT: "docs/internals/explore.md", "An accepted signal is what its task gets";
    LATE_SIGNALS_FAIL: "docs/internals/explore.md",
        "A signal after the timeout, or after the end of its task, is refused";
    WAITS_END: "docs/internals/explore.md", "A wait that ends makes its task ready";
    EXPIRIES_ARE_SEEN: "docs/reference/values.md", "reports each expiry within a second";
    NAMES_FOLLOW_AGENTS: "docs/reference/agents.md", "A name resolves to a running agent";
    TOTALS_ARE_EXACT: "docs/reference/agents.md", "Only agents that are attached and awake count";
    ROLLOUTS_LOSE_NOTHING: "docs/FLEETS.md", "until it has its tasks, long results and files";
    WRITES_COME_FIRST: "docs/internals/explore.md",
        "reads what the node of its sender had written before";
    ONE_WRITE_PER_VERSION: "docs/internals/explore.md",
        "Of the conditional writes and updates on one version, at most one succeeds";
    DENIALS_KEEP: "docs/internals/explore.md", "keeps exactly what the denying node held";
    KEPT_UNTIL_READ: "docs/internals/explore.md", "is delivered again or returns to its sender";
    NO_PANIC: "docs/internals/explore.md", "No thread panics, spins or hangs";
}

impl Rule {
    /// The report of its violation.
    pub(crate) fn failure(self, detail: impl Display) -> Failure {
        let promise = format!("{}: \"{}\"", self.file, self.quote);
        Failure { rule: self.name.into(), promise, detail: detail.to_string() }
    }

    /// Ends the run with a failure.
    pub(crate) fn broken(self, detail: impl Display) -> ! {
        report::finish(Some(self.failure(detail)))
    }

    /// Repeats `check` until it succeeds. If that takes too long, its last error breaks the rule.
    pub async fn eventually<T, F>(self, check: impl Fn() -> F) -> T
    where
        F: Future<Output = Result<T, String>>,
    {
        self.within(SETTLE_WITHIN, check).await
    }

    /// Like [`Rule::eventually`], with another `limit`.
    pub async fn within<T, F>(self, limit: Duration, check: impl Fn() -> F) -> T
    where
        F: Future<Output = Result<T, String>>,
    {
        let began = now();
        loop {
            match timeout(SETTLE_WITHIN, check()).await {
                Ok(Ok(_)) if now() > began + limit => {
                    self.broken(format!("it has taken {:.3?}", now() - began))
                }
                Ok(Ok(result)) => return result,
                Ok(Err(why)) if now() >= began + limit => self.broken(why),
                Ok(Err(_)) => sleep(Duration::from_millis(100) + (now() - began) / 16).await,
                Err(_) => self.broken("a call has not returned"),
            }
        }
    }
}

/// Ends the run if the real machine has failed, for example because its disk is full.
pub(crate) fn on_host<T>(result: std::io::Result<T>) -> T {
    result.unwrap_or_else(|error| {
        let promise = "the simulation itself has failed".into();
        report::finish(Some(Failure { rule: "HOST".into(), promise, detail: error.to_string() }))
    })
}

/// Makes the error of a check from that of a call.
pub(crate) fn text(error: impl Display) -> String {
    error.to_string()
}
