//! Dispatches the operation of a request to the rule of its queue.

use super::queue::Detail;
use super::queue_mut::QueueMut;
use crate::protocol::attempts::{Schedule, Submission, TakeRequest};
use crate::protocol::tasks::TaskOp;
use crate::protocol::{Holder, Outcome};

impl QueueMut<'_> {
    /// `fence` is the last one that the table has issued.
    pub(super) fn execute(&mut self, op: TaskOp, holder: &Holder, fence: &mut u64) -> Outcome {
        match op {
            TaskOp::Add(specs) => {
                let tasks =
                    specs.into_iter().map(|spec| Submission::new(spec, Schedule::default()));
                self.add(holder, tasks.collect(), 2)
            }
            TaskOp::Submit(tasks) => self.add(holder, tasks, 3),
            TaskOp::Take { ttl } => {
                let take = TakeRequest { ttl, ..TakeRequest::default() };
                self.take(holder.clone(), &take, Detail::Version2, fence)
            }
            TaskOp::TakeAs(take) => self.take(holder.clone(), &take, Detail::NoHistory, fence),
            TaskOp::Log { id, fence, logs } => self.keep_logs(id, holder, fence, logs),
            TaskOp::Merge(tasks) => self.merge_backup(tasks),
            TaskOp::GiveBack => self.give_back(holder),
            TaskOp::Act { id, action } => self.act(id, holder, action),
            TaskOp::Finish { id, fence, result, signature } => {
                self.finish_signed(id, holder, fence, result, signature)
            }
            TaskOp::FinishAndTake(both) => self.finish_and_take(holder.clone(), *both, fence),
            TaskOp::Prefetch(take) => self.prefetch(holder.clone(), &take, fence),
            TaskOp::TakeList(list) => self.take_list(holder, &list, fence),
            TaskOp::RenewList { nonces, ttl } => self.renew_list(holder, &nonces, ttl),
            TaskOp::Confirm { id, fence, ttl } => self.confirm(id, holder, fence, ttl),
            TaskOp::Checkpoint { id, checkpoint } => self.save(id, holder, *checkpoint),
            TaskOp::Reply { id, reply } => self.reply(id, *reply),
            TaskOp::Throttle(throttle) => self.change_throttle(throttle.into()),
            TaskOp::ChangeThrottle(change) => self.change_throttle(change),
            TaskOp::LiftHold => self.lift_hold(),
            TaskOp::Withdraw { ids, forgets } => self.withdraw(&ids, holder, forgets),
            TaskOp::Previous { id, fence } => self.read_last_result(&id, holder, fence),
            TaskOp::WorkerEnded { worker } => self.lose_attempts(holder, worker, ""),
            TaskOp::WorkerCrashed { worker, cause } => self.lose_attempts(holder, worker, &cause),
            TaskOp::Clear => self.clear(None),
            TaskOp::ClearOwn => self.clear(Some(holder.node)),
            TaskOp::ClearEnded { only_own } => self.clear_ended(only_own.then_some(holder.node)),
            // The table executes these.
            TaskOp::Step(_) | TaskOp::Signal(_) => Outcome::Applied,
            TaskOp::Forget { .. } | TaskOp::EndKeys(_) => Outcome::Applied,
            TaskOp::Paths { .. } | TaskOp::DoneFor(_) | TaskOp::Reopen => Outcome::Applied,
            TaskOp::Revoke { .. } | TaskOp::MergeCopy(_) | TaskOp::CancelAll { .. } => {
                Outcome::Applied
            }
        }
    }
}
