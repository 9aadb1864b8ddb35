//! A clear removes the jobs that have ended, and no part of one that runs.

use super::*;

impl Bench {
    /// Adds a task that stays waiting.
    fn submit_later(&mut self, id: &str, after: &[&str]) {
        self.submit(id, after, HOUR);
    }

    fn submit_and_finish(&mut self, ids: &[&str]) {
        for id in ids {
            self.add_done(id);
        }
    }

    /// Clears the queue, and returns the ids that are left.
    pub(super) fn clear_ended(&mut self) -> Vec<String> {
        self.request(0, TaskOp::ClearEnded { only_own: false });
        self.reload();
        self.kept_ids()
    }
}

#[test]
fn a_batch_stays_whole_until_its_last_member_has_finished() {
    let mut bench = Bench::of_version_6();
    bench.submit_later("job-1", &[]);
    bench.submit_and_finish(&["job-2", "ended-1", "single", "job-3", "ended-2"]);
    assert_eq!(bench.clear_ended(), ["job-1", "job-2", "job-3"]);

    bench.act("job-1", Cancel);
    assert_eq!(bench.clear_ended(), [""; 0]);
}

#[test]
fn what_an_unfinished_task_depends_on_stays_with_its_batch() {
    let mut bench = Bench::of_version_6();
    bench.submit_and_finish(&["a", "b", "whole-1", "whole-2", "part-1", "part-2", "other-1"]);
    bench.submit_later("sum", &["a", "whole", "part-2"]);
    assert_eq!(bench.clear_ended(), ["a", "whole-1", "whole-2", "part-1", "part-2", "sum"]);

    bench.act("sum", Cancel);
    assert_eq!(bench.clear_ended(), [""; 0]);
}

#[test]
fn a_node_that_clears_its_own_tasks_leaves_its_running_job_and_the_tasks_of_others() {
    let mut bench = Bench::of_version_6();
    let theirs = Submission::new(spec("theirs", &[]), Schedule::default());
    bench.request_in(2, "q", TaskOp::Submit(vec![theirs]));
    bench.finish_next("q");
    bench.submit_and_finish(&["own", "job-1"]);
    bench.submit_later("job-2", &[]);

    let cleared = bench.request(0, TaskOp::ClearEnded { only_own: true });
    assert_eq!(cleared, Outcome::Task(TaskOutcome::Removed { count: 1 }));
    assert!(bench.0.tasks.queue(&name()).unwrap().find("own").is_none());
}

#[test]
fn the_older_rule_would_cut_a_job_only_if_that_has_a_finished_part() {
    let would_cut =
        |bench: &Bench| bench.0.tasks.queue(&name()).unwrap().would_clear_running_job(None);
    let mut bench = Bench::of_version_6();
    bench.submit_and_finish(&["input", "ended-1"]);
    bench.submit_later("job-1", &[]);
    assert!(!would_cut(&bench));

    bench.submit_and_finish(&["job-2"]);
    assert!(would_cut(&bench));
    bench.act("job-1", Cancel);
    assert!(!would_cut(&bench));

    bench.submit_later("sum", &["input"]);
    assert!(would_cut(&bench));
}

#[test]
fn the_steps_of_a_long_clear_pass_over_a_running_job() {
    let mut bench = Bench::of_version_6();
    bench.submit_later("job-1", &[]);
    bench.submit_and_finish(&["job-2"]);
    // These have no attempts. So many would overflow their index, which `reload` compares.
    for number in 0..FORGOTTEN_AT_ONCE + 5 {
        let id = format!("ended-{number}");
        bench.submit_later(&id, &[]);
        bench.act(&id, Cancel);
    }

    let first = bench.request(0, TaskOp::ClearEnded { only_own: false });
    assert_eq!(first, Outcome::Task(TaskOutcome::Removed { count: FORGOTTEN_AT_ONCE as u64 }));
    assert_eq!(bench.clear_ended(), ["job-1", "job-2"]);
}
