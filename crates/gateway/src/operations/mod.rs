//! All operations of the interface. [`Client::call`](crate::Client::call) sends one.
//!
//! Each file here covers one subject: its operations, the JSON that they take and answer, and their
//! handlers.

pub mod admission;
pub mod agents;
mod attempts;
pub mod backup;
pub mod budget;
pub mod changes;
pub mod claims;
pub mod contacts;
pub mod conversations;
pub mod exposed;
mod faults;
mod file_access;
pub mod files;
pub mod freezes;
pub mod health;
pub mod inbox;
mod inline;
pub mod inspection;
pub mod invitations;
pub mod keys;
pub mod life;
pub mod lists;
pub mod logs;
pub mod mail;
pub mod many;
pub mod merge;
mod openapi;
pub(crate) mod paths;
pub mod peers;
mod picture;
pub mod progress;
pub mod questions;
pub mod queues;
pub mod reservations;
pub mod results;
pub mod status;
pub mod steps;
mod streams;
pub mod subtask_calls;
mod subtasks;
mod task_errors;
pub mod tasks;
pub mod throttles;
pub mod tokens;
pub mod topics;
pub mod topology;
pub mod updates;
pub mod usage;
pub mod versions;
mod waits;
pub mod watch;
pub mod workers;
pub mod zones;

use crate::operation::Entry;

/// Exports the operations, and lists them for the router and the OpenAPI document.
macro_rules! table {
    ($($subject:ident: $($operation:ident),+;)+) => {
        $(#[doc(inline)] pub use $subject::{$($operation),+};)+

        pub(crate) fn all() -> Vec<Entry> {
            vec![$($(Entry::of::<$operation>(),)+)+]
        }
    };
}

table! {
    keys: ListKeys, GetKey, SetKey, ChangeKey, DeleteKey;
    updates: BeginUpdate, CommitUpdate;
    watch: WatchKeys;
    files: ListFiles, GetFile, PutFile, DeleteFile;
    topics: Publish, Subscribe;
    many: SetKeys, PublishMany;
    mail: SendMail, ListSent, GetInbox, RemoveRead;
    inbox: BorrowLetters;
    questions: Ask, Answer;
    agents: FindAgents, GetAgent, AttachAgent, DetachAgent, GetSummary, ListReports, ReportNumber;
    exposed: Expose, ListExposed;
    claims: ListClaims, ActOnClaim, ReopenClaim, ListLeaders, StartLeaders;
    merge: MergeUnmerged;
    reservations: ActOnPaths;
    queues: ListQueues, GetQueue, AddTasks, ClearQueue, GetPictureQueues, PutPayload;
    tasks: ListTasks, GetTask, ActOnTask;
    attempts: TakeTask, GiveBackTask;
    lists: ExchangeTasks;
    progress: SaveCheckpoint, ReplyToTask;
    steps: ListSteps, SaveStep, OpenWait, SendSignal;
    conversations: ReadPrevious;
    throttles: SetThrottle;
    inspection: SearchTasks, ListFailures, GetActivity;
    logs: GetLog, AppendLog;
    streams: FollowLogs;
    results: ListResults, WaitInOrder, WithdrawTasks, CancelTasks;
    waits: WaitForQueue, WaitForTask, WaitForLog;
    subtask_calls: CallSubtasks;
    subtasks: GetEarlierStarts, WaitForQuestions;
    budget: GetBudget, SetBudget;
    workers: ListWorkers;
    status: GetStatus, GetDigest;
    health: GetReady;
    peers: ListNodes, GetNode;
    usage: GetUsage;
    contacts: AddContacts;
    backup: BackUp;
    tokens: CreateToken, ListTokens, RevokeToken, GetRights;
    admission: Invite, ListDenials, Deny, DenyNode;
    invitations: ListInvitations, RevokeInvitations;
    freezes: Freeze;
    changes: ListChanges;
    life: GetAuthor, Leave, Retire;
    picture: GetPage, GetPageAs, GetPicture, GetPictureClaims;
    faults: GetFaults, MakeFault, Heal;
    openapi: GetOpenApi;
}
