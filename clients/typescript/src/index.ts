// Shared state, messages, tasks and claims for AI agents. Begin with `connect`.

/// <reference types="node" preserve="true" />
/// <reference lib="esnext.disposable" preserve="true" />

export { NewTask, type AddTasksOptions, type TaskOptions } from "./adding.js";
export type { Attempt, Handler, TakeOptions } from "./attempt.js";
export type { ClaimOptions, HoldOptions } from "./claim.js";
export { connect, type ConnectOptions } from "./connect.js";
export { asBytes, type Data, type Input, type Name } from "./data.js";
export { GiveUp, NeedsInput, RetryLater, WaitingForSignal, WaitingForSubtasks } from "./endings.js";
export { Done, Empty, Incomplete, Lost, MeshError, Missed, Taken, TaskFailed } from "./errors.js";
export type { FileSource } from "./files.js";
export { asCompleted, type Future } from "./futures.js";
export type { Inbox } from "./inbox.js";
export type { Claim } from "./lease.js";
export type { FollowLogsOptions, Log, LogChunk, LogPart } from "./logs.js";
export type { MapOptions } from "./map.js";
export type {
    DeleteOptions,
    FreezeOptions,
    InboxOptions,
    InviteOptions,
    Mesh,
    SetOptions,
    ThrottleOptions,
    WriteOptions,
} from "./mesh.js";
export type * from "./models.js";
export type { FinishedTask, ResultOptions } from "./results.js";
export type { WaitOptions } from "./stalls.js";
export type { WaitForOptions } from "./steps.js";
export type { Stream, StreamOptions } from "./streams.js";
export type { SubtaskOptions } from "./subtasks.js";
export type { Abortable, Duration } from "./time.js";
export { trace } from "./trace.js";
export type { Edit, JsonEdit, UpdateOptions } from "./update.js";
export type { Keys } from "./withdrawals.js";
export type { WorkOptions } from "./worker.js";
