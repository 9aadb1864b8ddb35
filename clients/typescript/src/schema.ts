// Generated from the node's OpenAPI document by `make typescript-types`.

export type paths = Record<string, never>;
export type webhooks = Record<string, never>;
export interface components {
    schemas: {
        /** @description The answer to a request about a claim. */
        Acted: {
            /**
             * Format: uint64
             * @description The fencing token, if the client holds the claim now.
             */
            fence: number | bigint | null;
        };
        /** @description What became of a task that was to be added. */
        Added: {
            /**
             * @description Present if the queue has another body under this id. Only a `check` and a single subtask get
             *     this, and other requests the error `conflict`.
             */
            differs?: boolean;
            /** @description Its id. */
            id: string;
            /** @description False if the queue had it already, which includes a retry after an election or a lost link. */
            new: boolean;
        };
        /** @description An agent. */
        Agent: {
            /** @description Where to send messages: `name@node`. */
            address: string;
            /** @description The id of its node. */
            node: string;
            /** @description What it says about its work. */
            note: string;
            /** @description The region of its node. */
            region: string;
            /** @description What it can do. */
            skills: string[];
            /** @description Its state. */
            state: components["schemas"]["AgentState"];
        };
        /** @enum {string} */
        AgentState: "starting" | "idle" | "working" | "waiting" | "asleep" | "gone" | (string & {});
        /** @description The only event of the stream of an update. */
        BegunUpdate: {
            /** @description What the request that writes the new value has to name. */
            id: string;
            /** @description The value, with the edits of all earlier updates; null if the key has none. */
            value: components["schemas"]["Data"] | null;
        };
        /** @description What was cancelled. */
        Cancellation: {
            /**
             * Format: uint64
             * @description The number of tasks.
             */
            cancelled: number;
        };
        /** @description A part of an output stream. */
        Chunk: {
            /** @description The bytes. */
            data: components["schemas"]["Data"];
            /**
             * Format: uint64
             * @description The position of its first byte in the stream.
             */
            offset: number;
        };
        /** @description A claim that is held or done. */
        Claim: {
            /**
             * Format: uint64
             * @description The fencing token of the holder.
             */
            fence: number | bigint;
            /** @description The name of the holder's node, or `agent@node`. */
            holder: string;
            /**
             * Format: uint64
             * @description The time until the claim is free, unless it is renewed.
             */
            left_ms: number;
            /** @description Its name. */
            name: string;
            /** @description The id of that node. */
            node: string;
            /** @description `held` or `done`. */
            state: string;
        };
        /** @description What was cleared. */
        Cleared: {
            /**
             * Format: uint64
             * @description The number of tasks.
             */
            removed: number;
        };
        /** @description What a client may do: all that both its token and the node's pass allow. */
        ClientRights: {
            /** @description Whether it may inject faults, which only `knhk-mesh dev` has. */
            faults: boolean;
            /**
             * @description Whether it may ask the node to freeze a member. The node also has to be an admin, or have
             *     the operator's key.
             */
            freeze: boolean;
            /** @description The rights in the node's pass; null if it has all. */
            node: string[] | null;
            /** @description The agent token of the request; null if it has none. */
            token: components["schemas"]["TokenInfo"] | null;
        };
        /** @description The value of a key. */
        Content: number | components["schemas"]["Data"] | components["schemas"]["Data"][];
        /** @description The machines that store the claims and tasks of the mesh or of a region. */
        Copies: {
            /**
             * @description One line for people: whether one machine can stop the group, and what would end that.
             * @default
             */
            availability: string;
            /** @description The names of the other voters and learners. */
            behind: string[];
            /**
             * @description The names of the voters, and then of the learners, that have everything, with the long
             *     bodies and results. It is empty while no leader confirms that.
             */
            current: string[];
            /** @description The result of the last `leaders recover` at this node since its start. */
            recovery: components["schemas"]["Recovery"] | null;
            /** @description The region; null for the mesh. */
            region: string | null;
            /**
             * @description The names of the voters whose loss would stop the group now: none if it can spare any one,
             *     and all if the node reaches no majority.
             * @default []
             */
            single_points_of_failure: string[];
            /**
             * @description Why there is only one copy although another member may keep a second, or why the copies are
             *     not confirmed or compared.
             */
            warning: string | null;
        };
        /** @description A new agent token. */
        CreatedToken: {
            /** @description The agent in whose name all its requests are made. */
            agent: string;
            /**
             * Format: uint64
             * @description When it was made, in milliseconds since 1970.
             */
            created_ms: number;
            /** @description The name by which it is revoked. It is not a secret. */
            id: string;
            /** @description Its rights. Without any, it is read-only. */
            rights: string[];
            /** @description Whether it is only for one run of a program, such as `knhk-mesh mcp`. */
            session: boolean;
            /** @description The secret, for `Authorization: Bearer`. The node cannot show it again. */
            token: string;
            /**
             * Format: uint64
             * @description When it ends; null if it does not.
             */
            until_ms: number | null;
            /** @description Where the node serves HTTP now; null if it has no port on loopback. */
            url: string | null;
        };
        /** @description A pass or a certificate that ends. */
        Credential: {
            /** @description `pass`, `certificate` or `authority`. */
            kind: string;
            /**
             * Format: uint64
             * @description The time until then; 0 if it has ended.
             */
            left_s: number;
            /**
             * Format: uint64
             * @description When it ends, in milliseconds since 1970.
             */
            until_ms: number;
        };
        /** @description A key, a value or a member of a set. */
        Data: string | {
            /** @description The bytes in base64, with padding. */
            base64: string;
        };
        /** @description How far a linked peer is. */
        Distance: {
            /**
             * Format: double
             * @description The round-trip time of its group, if it has one.
             */
            group_ms: number | null;
            /** @description The name of the peer. */
            name: string;
            /** @description Its id. */
            node: string;
            /** @description Whether it is among the peers that the strategy prefers. */
            preferred: boolean;
            /** @description Its round-trip times, if any was measured. */
            rtt: components["schemas"]["Rtt"] | null;
        };
        /** @description A file, without its bytes. */
        File: {
            /** @description The agent of the author that put it. */
            agent: string | null;
            /**
             * Format: uint64
             * @description When it was put, in milliseconds since 1970.
             */
            at_ms: number;
            /** @description The node that put it. */
            author: string;
            /** @description The name of the author. */
            author_name: string | null;
            /**
             * Format: uint64
             * @description While the node waits for another one to make a copy: the bytes that it has.
             */
            copied?: number | null;
            /** @description Whether it is a program, to be saved with the executable bit. */
            executable: boolean;
            /**
             * Format: uint64
             * @description When it expires, if it does.
             */
            expires_ms: number | null;
            /** @description Its BLAKE3 hash in hexadecimal, as `b3sum` prints it. */
            hash: string;
            /** @description The names of the permanent members that have a copy. Some may be offline. */
            holders: string[];
            /** @description Its name. */
            name: string;
            /** @description Only after a `PUT` that has left fewer than two copies: why. The node keeps trying. */
            shortfall?: string | null;
            /**
             * Format: uint64
             * @description Its size in bytes.
             */
            size: number;
        };
        /** @description A task that is done, failed or cancelled. */
        Finished: {
            /** @description The `after` for the tasks that follow it. */
            cursor: string;
            /** @description The task, without its history. */
            task: components["schemas"]["Task"];
        };
        /** @description The agents that match. */
        Found: {
            /** @description Some or all of them. */
            agents: components["schemas"]["Agent"][];
            /**
             * Format: uint
             * @description How many nodes were asked.
             */
            asked: number;
            /**
             * Format: uint64
             * @description How long the search took.
             */
            took_us: number;
            /**
             * Format: uint64
             * @description How many they are.
             */
            total: number;
            /**
             * Format: uint
             * @description How many of these did not answer.
             */
            unanswered: number;
        };
        /** @description A member that was frozen or unfrozen. */
        Frozen: {
            /** @description Whether it is frozen now. */
            frozen: boolean;
            /** @description Whether it can sign passes. A freeze does not affect the members that it admits. */
            inviter: boolean;
            /** @description Its name. */
            name: string;
            /** @description Whether that has changed. */
            new: boolean;
            /** @description Its id. */
            node: string;
            /**
             * Format: uint
             * @description The number of its records, deletions included.
             */
            records: number;
        };
        /** @description What works at a node. */
        Health: {
            /** @description Whether writes are acknowledged, as far as there is capacity for them. */
            can_write: boolean;
            /** @description `work`, `fail`, or `off` in a mesh without voters. */
            claims: string;
            /** @description The pass and the certificates of the node, unless they never end. */
            credentials: components["schemas"]["Credential"][];
            /** @description Present while the node has the problem `overloaded`, which alone leaves it ready. */
            overload?: components["schemas"]["Overload"] | null;
            /** @description The usage of each quota. */
            quotas: components["schemas"]["Quota"][];
            /** @description Whether the node is a member, is not behind its peers, and neither writes nor claims fail. */
            ready: boolean;
            /** @description The members for which direct messages wait. */
            undelivered: components["schemas"]["Undelivered"][];
        };
        /** @description A worker has told the whole queue to retry later. */
        Hold: {
            /**
             * Format: uint64
             * @description The time until the queue goes on.
             */
            left_ms: number;
            /** @description The name of its node, or `agent@node`. */
            worker: string;
        };
        /** @description An invitation. */
        Invited: {
            /** @description The names and addresses that a machine tries when it joins. */
            addresses: string[];
            /** @description What to do if machines in other networks cannot use any of them; otherwise null. */
            advice: string | null;
            /** @description The id under which it is listed and revoked. It is not secret. */
            id: string;
            /** @description The line of text. It is a secret. */
            invitation: string;
            /**
             * Format: uint64
             * @description When it ends.
             */
            until_ms: number;
        };
        /** @description A key and its value. */
        Item: {
            /** @description The agent of the author that wrote a register. */
            agent?: string | null;
            /**
             * Format: uint64
             * @description When it was written, in milliseconds since 1970.
             */
            at_ms: number | null;
            /** @description The node that wrote the key last, also if others contributed to the value. */
            author: string | null;
            /** @description The name of the author; only in a list. */
            author_name?: string | null;
            /** @description Whether another node wrote at nearly the same time, so that the order is not certain. */
            concurrent: boolean;
            /** @description The key. */
            key: components["schemas"]["Data"];
            /** @description The node that answered; only in the answer for a single key. */
            node?: string | null;
            /** @description Its name. */
            node_name?: string | null;
            /** @description `lww`, `counter`, `set`, `multi`, `max` or `min`. */
            type: string;
            /** @description The value; null after a deletion. */
            value: components["schemas"]["Content"] | null;
        };
        /** @description An event of a stream of messages. */
        Lent: components["schemas"]["Letter"] | {
            /** @description Always true. */
            idle: boolean;
        };
        /** @description An unread message or question. */
        Letter: {
            /** @description The agent for which it is; null if it is for the node itself. */
            agent: string | null;
            /**
             * Format: uint64
             * @description Present if it is a question: until when its sender waits, in milliseconds since 1970.
             */
            answer_by_ms?: number | null;
            /**
             * Format: uint64
             * @description When it was sent, in milliseconds since 1970.
             */
            at_ms: number;
            /**
             * Format: uint32
             * @description Present if it was handed out: how often, including to the reader that has it now.
             */
            deliveries?: number | null;
            /** @description Its place in the inbox. */
            id: string;
            /** @description The content. */
            message: components["schemas"]["Data"];
            /** @description Present if this node may lack what the sender's node had written before: that node's name. */
            missing_writes?: string | null;
            /** @description The node that sent it. */
            sender: string;
            /** @description The agent of that node which sent it; null if it was the node itself. */
            sender_agent: string | null;
            /** @description The name of that node. */
            sender_name: string | null;
            /** @description Present if it belongs to a trace: the parent for the work on it. */
            traceparent?: string | null;
        };
        /** @description The output of an attempt. */
        Log: {
            /**
             * Format: uint32
             * @description The number of the attempt.
             */
            attempt: number;
            /** @description Whether nothing more follows for this attempt. */
            ended: boolean;
            /**
             * Format: uint64
             * @description The fence of the attempt; 0 if the task has had none.
             */
            fence: number | bigint;
            /** @description The same for standard error. */
            stderr: components["schemas"]["Chunk"];
            /**
             * @description Standard output, or the result if the worker wrote none. If it begins later than was asked,
             *     the bytes before it are no longer kept.
             */
            stdout: components["schemas"]["Chunk"];
        };
        /** @description An event in the output of a task. */
        LogEvent: {
            /**
             * Format: uint32
             * @description The number of that attempt, which only a failure increases; 0 if it is unknown.
             */
            attempt: number;
            /** @description With it as `after`, a request goes on after this event. */
            cursor: string;
            /** @description Of `output`: the bytes. They do not end inside a UTF-8 character. */
            data?: components["schemas"]["Data"] | null;
            /**
             * Format: uint64
             * @description The fence of its attempt, which is new at each start; 0 at the end.
             */
            fence: number | bigint;
            /** @description Its id. */
            id: string;
            /** @description `output`; `gap` if output is missing; `attempt` if a task starts again; or `end`. */
            kind: string;
            /** @description The queue of the task or subtask. */
            queue: string;
            /** @description Of `attempt`: `waited` if the task has waited, or else the `end` of its last attempt. */
            reason?: string | null;
            /**
             * Format: uint64
             * @description Of `gap`: how many bytes are missing; 0 if that is unknown.
             */
            skipped?: number | null;
            /** @description Of `end`: the state of the task. */
            state?: string | null;
            /** @description Of `output` and `gap`: `stdout` or `stderr`. */
            stream?: string | null;
        };
        /** @description Something that a node did. */
        MadeChange: {
            /**
             * @description For a value or a file, `written` or `deleted`. For a task, `added`, `taken`, `finished`,
             *     `failed`, `cancelled`, `retried`, `cleared` or `merged` from a backup. For a claim, `held`,
             *     `done` or `reopened`.
             */
            action: string;
            /** @description The agent; null for the node itself. */
            agent: string | null;
            /**
             * Format: uint64
             * @description When it happened, in milliseconds since 1970; null for a claim that is held or done.
             */
            at_ms: number | null;
            /**
             * Format: uint64
             * @description How many tasks were cleared or merged.
             */
            count: number | null;
            /**
             * Format: uint64
             * @description The fence of the attempt or the claim.
             */
            fence: number | bigint | null;
            /** @description `value`, `file`, `task` or `claim`. */
            kind: string;
            /** @description The key, or the name of the file, the queue or the claim. */
            name: components["schemas"]["Data"];
            /** @description `mesh` or `region`. */
            scope: string;
            /** @description The id of the task. */
            task: string | null;
        };
        /** @description What a node did, as far as it is still known. */
        MadeChanges: {
            /** @description The oldest first, after the claims that have no time. */
            changes: components["schemas"]["MadeChange"][];
            /** @description Why tasks and claims are missing, if the voters could not be asked. */
            leaders_error: string | null;
            /** @description The id of the node. */
            node: string;
            /** @description Whether older ones are left out, because of `limit` or because the voters dropped them. */
            truncated: boolean;
        };
        /** @description Another member. */
        Member: {
            /** @description Its address. */
            address: string | null;
            /**
             * Format: uint64
             * @description The time since its last contact, if it is offline and this process had contact with it.
             */
            asleep_s: number | null;
            /** @description Its name, with the start of its id if another member has the same one. */
            name: string;
            /** @description `here` or `asleep`. */
            state: string;
        };
        /** @description A message on a topic. */
        Message: {
            /**
             * Format: uint64
             * @description When it was published, in milliseconds since 1970.
             */
            at_ms: number;
            /** @description The content. */
            message: components["schemas"]["Data"];
            /** @description The node that signed the message. */
            sender: string;
            /** @description The agent of the sender that published it. */
            sender_agent?: string | null;
            /** @description The name of that node. */
            sender_name: string | null;
            /** @description The topic. */
            topic: components["schemas"]["Data"];
        };
        /** @description A node gets more work than it has CPU time for. */
        Overload: {
            /**
             * Format: uint64
             * @description How late it handles what it receives.
             */
            behind_ms: number;
            /**
             * Format: uint64
             * @description The number of received frames that it has left to repair since its start.
             */
            dropped_frames: number;
            /** @description Whether it rate-limits its own writes and messages. */
            limits_writes: boolean;
            /**
             * Format: uint
             * @description The number of those that wait for the rate limit.
             */
            waiting_writes: number;
        };
        /** @description One attempt in the history of a task. */
        PastAttempt: {
            /**
             * Format: uint64
             * @description How long it took, or has taken so far.
             */
            duration_ms: number;
            /** @description `done`, `failed`, `timeout`, `lost`, `released` or `cancelled`; null while it runs. */
            end: string | null;
            /** @description What went wrong. */
            error: string | null;
            /**
             * Format: uint64
             * @description Its fencing token, which selects its output in `/v1/logs`.
             */
            fence: number | bigint;
            /**
             * Format: uint32
             * @description Its number, from 1. After an attempt that does not count, the next one has the same.
             */
            number: number;
            /**
             * Format: uint64
             * @description In place of how many finished subtasks it has added others, as after a deploy.
             */
            replaced_subtasks?: number | null;
            /**
             * Format: uint64
             * @description When it began, in milliseconds since 1970.
             */
            started_ms: number;
            /** @description Who made it: the name of a node, or `agent@node`. */
            worker: string;
        };
        /** @description How a peer is reached. */
        Path: {
            /** @description `direct`, `relayed`, or `tcp` if UDP does not get through; null without a link. */
            path: string | null;
            /** @description The name of the member that relays. */
            relay: string | null;
        };
        /** @description Why a worker gets no task for now: it fails where others do not. */
        Paused: {
            /**
             * Format: uint32
             * @description How many of its attempts have failed in a row.
             */
            failures: number;
            /**
             * Format: uint64
             * @description The time until it gets one task to try again.
             */
            left_ms: number;
            /** @description Present if other workers have succeeded meanwhile. Otherwise they have only not failed yet. */
            others_succeed?: boolean;
        };
        /** @description The last result of a key. */
        Previous: {
            /** @description The task of the key that was done last; null if there is none. */
            task: components["schemas"]["Task"] | null;
        };
        /** @description Something that is wrong. */
        Problem: {
            /** @description A name for programs, which does not change. */
            code: string;
            /** @description What is wrong, and what to do about it. */
            message: string;
        };
        /** @description A question without a reply. */
        Question: {
            /**
             * Format: uint64
             * @description The `fence` that a reply to this question passes.
             * @default 0
             */
            fence: number | bigint;
            /** @description The id of its task. */
            id: string;
            /** @description What the task has asked. */
            question: string;
            /** @description The queue of its task. */
            queue: string;
            /** @description If a wait has asked: its name. The answer is then a signal, and `fence` is 0. */
            signal?: string | null;
        };
        /** @description A queue, and how many of its tasks are in each state. */
        Queue: {
            /**
             * Format: uint64
             * @description Those that were cancelled.
             */
            cancelled: number;
            /**
             * Format: uint64
             * @description Those that are done.
             */
            done: number;
            /**
             * Format: uint16
             * @description The epoch of the voters. If it changes and the queue has fewer tasks, a recovery has lost
             *     them. Only the request for one queue has this, and only after a recovery.
             */
            epoch?: number;
            /**
             * Format: uint64
             * @description Those that failed.
             */
            failed: number;
            /**
             * Format: uint64
             * @description The finished tasks that were dropped for their age or for capacity since the queue was last
             *     cleared. Only the request for one queue has this, and only if there are any.
             */
            forgotten?: number;
            /**
             * Format: uint64
             * @description Those of the forgotten tasks that had failed or were cancelled, if there are any. They are
             *     in neither of those counts. With `forgotten_in`, and in the results of a batch, only that
             *     batch counts.
             */
            forgotten_failed?: number;
            /**
             * Format: uint64
             * @description With `forgotten_in`, the highest number among the forgotten ids of that batch, if any.
             */
            forgotten_up_to?: number;
            /**
             * Format: uint64
             * @description Those that are running.
             */
            held: number;
            /** @description Present while a worker holds it back. */
            hold?: components["schemas"]["Hold"] | null;
            /** @description Its name. */
            name: string;
            /**
             * Format: uint64
             * @description How many of the tasks that wait need a reply, if any do.
             */
            questions?: number;
            /**
             * Format: uint64
             * @description Those among them that a worker can take now; 0 while a throttle or a hold prevents that.
             */
            ready: number;
            /** @description Its limits, if it has any. */
            throttle?: components["schemas"]["Throttle"] | null;
            /**
             * Format: uint64
             * @description The tasks that wait.
             */
            waiting: number;
        };
        /** @description The answer to a message that was sent. */
        Queued: {
            /** @description Present if the address was only the name of an agent: where that is, as `agent@node`. */
            address?: string | null;
            /** @description The id of the message, as in the list of those that were sent. */
            id: string;
            /** @description With a warning, a similar address at the receiver's node, if there is one. */
            nearest?: string | null;
            /** @description Present if the node has not seen the agent. The message was sent all the same. */
            warning?: string | null;
        };
        /** @description A limited resource. When it is full, requests that need it are refused. */
        Quota: {
            /**
             * Format: uint
             * @description The limit, in the same unit.
             */
            limit: number;
            /** @description A name for programs, which does not change. */
            name: string;
            /**
             * Format: uint
             * @description How much is in use: bytes for `outbox`, `inbox`, `files`, `disk`, `tasks` and
             *     `finished_tasks`, and otherwise a number.
             */
            used: number;
        };
        /** @description How others reach a node, and what it relays for them. */
        Reach: {
            /** @description The addresses that the node announces. */
            addresses: string[];
            /** @description The host and port of its proxy. */
            proxy: string | null;
            /** @description Why the last attempt through the proxy failed; null if it worked. */
            proxy_failure: string | null;
            /**
             * Format: uint64
             * @description The bytes a second that it relays for each member; null if it does not relay.
             */
            relay_budget: number | null;
            /**
             * Format: uint64
             * @description The packets that it has dropped because their sender was above the budget.
             */
            relay_dropped: number;
            /**
             * Format: uint64
             * @description The bytes that it has relayed since its start.
             */
            relayed_bytes: number;
            /** @description Where peers see it, if that is not an address of its machine. */
            seen_at: string[];
            /** @description The addresses on which it listens for members without UDP. */
            tcp_addresses: string[];
            /** @description The addresses on which it cannot, and why. */
            tcp_failures: {
                [key: string]: string;
            };
            /** @description The advertised names that it cannot look up, and why. */
            unknown_names: {
                [key: string]: string;
            };
        };
        /** @description What a recovery has kept. */
        Recovery: {
            /**
             * Format: uint64
             * @description The number of claims that are done.
             */
            done_claims: number;
            /**
             * Format: uint64
             * @description The number of those that are done.
             */
            done_tasks: number;
            /** @description The name of the node with that copy or that recovery. */
            from: string | null;
            /**
             * Format: uint64
             * @description The number of claims that are held.
             */
            held_claims: number;
            /**
             * Format: uint64
             * @description How many of the tasks a damaged disk has lost. Each is in its queue as a failed task.
             */
            lost_tasks: number;
            /**
             * @description `copy`, `backup`, `nothing`, or `other_recovery` if another node was first and has the
             *     numbers.
             */
            source: string;
            /**
             * Format: uint64
             * @description The number of all tasks.
             */
            tasks: number;
            /** @description The names of the voters and learners that offered no copy, and may have a newer one. */
            unreached: string[];
            /** @description Whether there are such nodes, and no other member has offered a copy either. */
            was_alone: boolean;
        };
        /** @description Numbers of refused links and messages since the start, by reason. */
        Refusals: {
            /** @description Refused links. */
            links: {
                [key: string]: number;
            };
            /** @description Refused messages. */
            messages: {
                [key: string]: number;
            };
        };
        /** @description A peer got another latency group. */
        Regrouping: {
            /**
             * Format: uint64
             * @description The time since the change.
             */
            ago_s: number;
            /** @description `measured`, `slower`, `faster` or `merged`. */
            cause: string;
            /**
             * Format: double
             * @description The round-trip time of its old group, if it had one.
             */
            from_ms: number | null;
            /** @description The name of the peer. */
            name: string;
            /** @description Its id. */
            node: string;
            /**
             * Format: double
             * @description Its own round-trip time.
             */
            rtt_ms: number;
            /**
             * Format: double
             * @description That of its new group.
             */
            to_ms: number;
        };
        /** @description A task that the leader gave to a worker, and that its node does not accept as genuine. */
        Rejected: {
            /** @description Its id. */
            id: string;
            /** @description What is wrong with it. */
            reason: string;
        };
        /** @description What a member runs. */
        Release: {
            /**
             * Format: uint8
             * @description The highest protocol version that it reads.
             */
            protocol: number;
            /** @description Its release. */
            release: string;
        };
        /** @description The result of reopening a claim. */
        Reopened: {
            /** @description False if it was free already. */
            reopened: boolean;
            /**
             * Format: uint64
             * @description The fence of the frozen or denied node that still held it, and may still be working.
             */
            revoked_fence?: number | bigint | null;
        };
        /** @description A question of a task, and its answer. */
        Reply: {
            /** @description Who has signed the answer: the name of a node, or `agent@node`. */
            by: string;
            /**
             * Format: uint32
             * @description Its position among all replies of the task, from 1.
             */
            number: number;
            /** @description What an attempt has asked. */
            question: string;
            /** @description The answer. */
            text: string;
        };
        /** @description The next finished tasks of a queue. */
        Results: {
            /** @description Whether no task of the queue or the batch is unfinished, and all others have been read. */
            last: boolean;
            /**
             * Format: uint64
             * @description With `last`, how many tasks were forgotten or cleared before the stream read them, if any.
             */
            missed?: number;
            /** @description The `after` of the next request. */
            next: string;
            /** @description The counts of the whole queue, without `questions`, `throttle` and `hold`. */
            queue: components["schemas"]["Queue"];
            /** @description There may be none although more follow. */
            results: components["schemas"]["Finished"][];
        };
        /** @description Statistics of the last 128 round-trip times of a link. */
        Rtt: {
            /**
             * Format: double
             * @description The arithmetic mean.
             */
            avg_ms: number;
            /**
             * Format: double
             * @description The last sample.
             */
            current_ms: number;
            /**
             * Format: double
             * @description The greatest sample.
             */
            max_ms: number;
            /**
             * Format: double
             * @description The least sample.
             */
            min_ms: number;
            /**
             * Format: double
             * @description The 99th percentile.
             */
            p99_ms: number;
            /**
             * Format: uint32
             * @description The number of samples since the link came up.
             */
            sample_count: number;
        };
        /** @description What became of the result of a step. */
        SavedStep: {
            /** @description Null if it is stored. Otherwise the step had another result already, which stays. */
            earlier: components["schemas"]["Step"] | null;
            /**
             * Format: uint64
             * @description Its place in the order of ends.
             */
            end_order: number;
        };
        /** @description An address at which the node joins the mesh. */
        Seed: {
            /** @description The address. */
            address: string;
            /** @description Why the last attempt to connect failed; null if it succeeded or none has ended. */
            failure: string | null;
        };
        /** @description A task that was not forgotten. */
        SkippedTask: {
            /** @description Its id. */
            id: string;
            /**
             * @description `unknown` if the queue lacks it, `not_own` if another node or agent has added it, or
             *     `stopping` if a mesh with a member of release 0.1.6 keeps it until its attempt has stopped.
             */
            reason: string;
        };
        /** @description The state of a node. */
        Status: {
            /** @description Whether the node is an admin, which may do what needs the operator's key. */
            admin: boolean;
            /** @description The names of all admins, sorted. */
            admins: string[];
            /**
             * Format: int64
             * @description How far the node's clock is ahead of those of the members that it watches.
             */
            clock_skew_ms: number | null;
            /** @description Whether all peers hold the same records. */
            converged: boolean;
            /** @description Where the claims and tasks of the mesh, and then of the node's region, are stored. */
            copies: components["schemas"]["Copies"][];
            /** @description Whether the node leaves the mesh when it stops. */
            ephemeral: boolean;
            /** @description The names of the frozen nodes, sorted. */
            frozen: string[];
            /** @description What works, how full the quotas are, and when the credentials end. */
            health: components["schemas"]["Health"];
            /**
             * Format: uint64
             * @description Its incarnation, which increases with each restart.
             */
            incarnation: number;
            /**
             * Format: uint64
             * @description How long the peers have differed.
             */
            lag_ms: number;
            /**
             * Format: uint
             * @description The number of links.
             */
            links: number;
            /**
             * Format: uint
             * @description The number of members, this node included.
             */
            members: number;
            /** @description The id of the mesh. */
            mesh: string;
            /**
             * Format: uint8
             * @description The protocol version of the mesh. It rises when all members read a higher one.
             */
            mesh_version: number;
            /** @description The name of the node. */
            name: string;
            /** @description The id of the node. */
            node: string;
            /** @description The node without which the claims of the mesh stop, if there is only one voter. */
            only_voter: string | null;
            /** @description The other members. */
            others: components["schemas"]["Member"][];
            /**
             * Format: uint64
             * @description The size of the file with the records of other nodes.
             */
            others_bytes: number | null;
            /** @description Why that file is not used, or why it had to be started anew. */
            others_error: string | null;
            /** @description `healthy`, `partitioned` or `recovering`. */
            partition: string;
            /** @description What the node does when it is cut off: `available` or `read_only`. */
            partition_mode: string;
            /** @description How each member with a link is reached, by its name. */
            paths: {
                [key: string]: components["schemas"]["Path"];
            };
            /** @description What is wrong. */
            problems: components["schemas"]["Problem"][];
            /**
             * Format: uint8
             * @description The highest protocol version that the node reads.
             */
            protocol: number;
            /** @description How others reach the node. */
            reach: components["schemas"]["Reach"];
            /**
             * Format: uint32
             * @description The number of members that the node reaches.
             */
            reachable: number | null;
            /**
             * Format: uint
             * @description The number of records.
             */
            records: number;
            /**
             * Format: uint64
             * @description How long the last recovery took.
             */
            recovery_ms: number | null;
            /** @description What was refused since the start. */
            refused: components["schemas"]["Refusals"];
            /** @description The region of the node. */
            region: string;
            /** @description The release that the node runs. */
            release: string;
            /** @description What each member runs, by its name. This node is included. */
            releases: {
                [key: string]: components["schemas"]["Release"];
            };
            /**
             * Format: uint32
             * @description The number that it has to reach.
             */
            required: number | null;
            /** @description The only rights of the node, such as `write:ci/*`; null if it has all rights. */
            rights: string[] | null;
            /** @description A hash of the records of the mesh. */
            root: string;
            /** @description The seeds. */
            seeds: components["schemas"]["Seed"][];
            /**
             * @description `starting` or `recovering` (writes wait), `ready`, `refused` (it is not a member),
             *     `convicted`, `denied`, `frozen`, `key_in_use` or `left`.
             */
            state: string;
            /** @description `ok`, `memory` (no data folder) or `failed`. */
            storage: string;
            /** @description Why the disk failed. */
            storage_error: string | null;
            /** @description The latency groups, with `explain=true`. */
            topology?: components["schemas"]["Topology"] | null;
            /** @description What has to happen before all members speak the same protocol version; null if they do. */
            upgrade: string | null;
            /** @description What puts data or availability at risk, although the node works. */
            warnings: components["schemas"]["Problem"][];
            /** @description The zone of the node; null if it has none. */
            zone: string | null;
            /** @description The groups that have most of their voters in one zone. */
            zone_warnings: components["schemas"]["ZoneWarning"][];
            /** @description The zone of each member that has one, this node included, by its name. */
            zones: {
                [key: string]: string;
            };
        };
        /** @description A step or a wait of a task. A signal that has come early counts as a wait that is done. */
        Step: {
            /**
             * Format: uint64
             * @description When the step was stored or the wait was opened, in milliseconds since 1970.
             */
            added_ms?: number | null;
            /** @description Who has signed it: the name of a node, or `agent@node`. */
            by?: string | null;
            /**
             * Format: uint64
             * @description Its place in the order of ends, from 1. An open wait has the last place so far.
             */
            end_order: number;
            /** @description Why the node does not accept it. It has failed then. */
            error?: string | null;
            /** @description `step` or `wait`. */
            kind: string;
            /**
             * Format: uint64
             * @description The time until the deadline of an open wait.
             */
            left_ms?: number | null;
            /** @description Its name. */
            name: string;
            /** @description What a wait asks. */
            question?: string | null;
            /**
             * @description The result of a step, or the value of a signal; null if there is none, or if it is longer
             *     than 4,096 bytes. With `Prefer: inline`, one of up to 32 KiB may be present beside its name.
             */
            result: components["schemas"]["Data"] | null;
            /** @description In that case, its name in `/v1/files`. */
            result_file: string | null;
            /** @description Its media type, if it has one. */
            result_type?: string | null;
            /** @description `waiting`, `done`, `failed` or `cancelled`. */
            state: string;
            /** @description Present if that deadline has ended it. It is done then, and has no result. */
            timed_out?: boolean;
        };
        /** @description Some steps and waits of a task. */
        StepPage: {
            /**
             * Format: uint64
             * @description The `after` of the next page; null after the last one.
             */
            next: number | null;
            /** @description The oldest first. */
            steps: components["schemas"]["Step"][];
        };
        /** @description A body or a result that the node has stored. */
        StoredPayload: {
            /** @description Its name, for `body_file` or `result_file`. */
            file: string;
        };
        /** @description What has become of a page. */
        SubtaskAnswer: {
            /** @description Present if the call has to be confirmed before the function gets its results. */
            confirm?: boolean;
            /** @description Present once any call has to leave the function. The last one counts. */
            ending?: components["schemas"]["SubtaskEnding"] | null;
            /** @description Without `add`: its subtasks, up to the first one of the call that is unfinished or missing. */
            finished: components["schemas"]["Task"][];
            /** @description Present if `add` or `confirm` still waits for other branches. Send the same request again. */
            repeat?: boolean;
        };
        /** @description The fields with which an attempt has to end, for `POST /v1/tasks`. */
        SubtaskEnding: {
            /** @description `await_subtasks`; `give_up`; or `release`, if a restart of the node has lost its calls. */
            action: components["schemas"]["TaskVerb"];
            /**
             * Format: uint32
             * @description For `await_subtasks`, like the next three.
             */
            call?: number;
            /** @description For `give_up`: the cause and the remedy. */
            error?: string | null;
            /** @description The calls of earlier attempts that this one has made again. */
            read_calls?: number[];
            /**
             * Format: uint64
             * @description In place of how many of those it has added others.
             */
            replaced?: number;
            /**
             * Format: uint64
             * @description How many subtasks later attempts are not expected to ask for.
             */
            skipped?: number;
        };
        /** @description A subtask that waits for a reply. */
        SubtaskQuestion: {
            /** @description The id of its ancestor in the queue that was asked about. */
            ancestor: string;
            /**
             * Format: uint64
             * @description The fence of the attempt that has asked.
             */
            fence: number | bigint;
            /** @description Its id. */
            id: string;
            /** @description What that has asked. */
            question: string;
            /** @description Its own queue. */
            queue: string;
            /**
             * @description If a wait has asked: its name. The answer is then a signal to the task `id`, which may be
             *     the ancestor itself, and `fence` is 0.
             */
            signal?: string | null;
        };
        /** @description The open questions of the descendants of the tasks of a queue. */
        SubtaskQuestions: {
            /** @description The `after` of the next request. */
            next: string;
            /** @description About 1,000 at most. */
            questions: components["schemas"]["SubtaskQuestion"][];
        };
        /** @description What all agents report under a key. */
        Summary: {
            /**
             * Format: uint64
             * @description The time since the oldest of these confirmed its numbers.
             */
            age_ms: number;
            /**
             * Format: double
             * @description The weighted average.
             */
            avg: number | null;
            /**
             * Format: uint64
             * @description The number of agents that reported.
             */
            count: number;
            /**
             * Format: double
             * @description The share of the reporting nodes that is included, 0-1.
             */
            coverage: number;
            /** @description The key. */
            key: string;
            /** @description The regions of which no node is included. */
            lost_regions: string[];
            /**
             * Format: double
             * @description The greatest number.
             */
            max: number | null;
            /**
             * Format: double
             * @description The least number.
             */
            min: number | null;
            /**
             * Format: double
             * @description An estimate of the median.
             */
            p50: number | null;
            /**
             * Format: double
             * @description An estimate of the 90th percentile.
             */
            p90: number | null;
            /**
             * Format: double
             * @description An estimate of the 99th percentile.
             */
            p99: number | null;
            /** @description The totals of each region. */
            regions: {
                [key: string]: components["schemas"]["Totals"];
            };
            /**
             * Format: double
             * @description The sum.
             */
            sum: number | null;
        };
        /** @description What a worker gets. */
        Taken: {
            /**
             * @description Whether no task waits or is running. With `until_empty`, those that depend on a reply do not
             *     count. Nor do those that only a signal can wake.
             */
            empty: boolean;
            /** @description Present if the worker is paused. It should say so, and ask again. */
            paused?: components["schemas"]["Paused"] | null;
            /** @description If it is empty only for lack of replies: the first 20 questions of each queue. */
            questions?: components["schemas"]["Question"][];
            /** @description With `also`: the queue of the task, the pause or the rejection. */
            queue?: string | null;
            /** @description Present if a task was withheld from a worker with an id. It should say so, and ask again. */
            rejected?: components["schemas"]["Rejected"] | null;
            /** @description The task that it holds now; null if none is ready. */
            task: components["schemas"]["Task"] | null;
        };
        /** @description A task. */
        Task: {
            /**
             * Format: uint64
             * @description When it was added, in milliseconds since 1970; null if `author` is null.
             */
            added_ms: number | null;
            /** @description The ids of its dependencies. They are left out when it is taken. */
            after: string[];
            /**
             * Format: uint32
             * @description How many attempts have begun.
             */
            attempts: number;
            /** @description Who added it: the name of a node, or `agent@node`; null unless it is signed. */
            author: string | null;
            /**
             * @description What to do; null if that is longer than 4,096 bytes, or a file. With `Prefer: inline`, a
             *     body, a result or a checkpoint of up to 32 KiB may be present beside its name.
             */
            body: components["schemas"]["Data"] | null;
            /** @description In that case, its name in `/v1/files`. */
            body_file: string | null;
            /** @description If `body_file` is an ordinary file: the hash that it has to have. */
            body_hash?: string | null;
            /** @description The media type of the body, if it has one. */
            body_type?: string | null;
            /**
             * Format: uint32
             * @description For a subtask: the `call` with which it was added.
             */
            call?: number | null;
            /** @description The last state that an attempt has saved, until the task is done. */
            checkpoint?: components["schemas"]["Data"] | null;
            /**
             * Format: uint64
             * @description The fence of the attempt that has saved the checkpoint.
             */
            checkpoint_fence?: number | null;
            /** @description Its name in `/v1/files` instead, if it is longer than 4,096 bytes. */
            checkpoint_file?: string | null;
            /** @description Its media type. */
            checkpoint_type?: string | null;
            /** @description The error of the last failed attempt, or why the task got no attempt. */
            error: string | null;
            /**
             * Format: uint64
             * @description The fencing token of that attempt; 0 before the first one.
             */
            fence: number | bigint;
            /** @description Its attempts, the oldest first. Only the request for one task has them. */
            history?: components["schemas"]["PastAttempt"][];
            /** @description Who made the last attempt: the name of a node, or `agent@node`. */
            holder: string | null;
            /** @description Its id in its queue. */
            id: string;
            /** @description Tasks of one queue with the same key run one at a time, the oldest first. */
            key?: string | null;
            /** @description If it waits for its key: the id of the task that has that, or gets it next. */
            key_holder?: string | null;
            /**
             * Format: uint64
             * @description What is left of its pause, of its lease, or of the time for which it is kept.
             */
            left_ms: number | null;
            /**
             * Format: uint64
             * @description How long one may take.
             */
            limit_ms: number;
            /**
             * @description Present if the body is a line without its end. A worker that gives it to the standard input
             *     of a command adds a newline.
             */
            line?: boolean;
            /** @description True if it is only the placeholder for a task that a damaged disk has lost. */
            lost?: boolean | null;
            /**
             * Format: uint32
             * @description How many it may have.
             */
            max_attempts: number;
            /**
             * @description Present in a task that was taken, unless it has no steps and no waits. Its worker reads
             *     `/v1/steps` only then.
             */
            may_have_steps?: boolean;
            /**
             * @description Present if this node may lack what was written before the task was added, for its worker, or
             *     before its result, for its reader: the name of the node that wrote it.
             */
            missing_writes?: string | null;
            /**
             * Format: uint64
             * @description Its place in its queue.
             */
            number: number;
            /** @description For a subtask: the queue of the task that has added it, a `/`, and its id. */
            parent?: string | null;
            /**
             * Format: uint64
             * @description For a subtask: the fence of the parent's attempt that has added it.
             */
            parent_fence?: number | null;
            /**
             * Format: int32
             * @description Of the tasks that are ready, those with a higher one are taken first.
             */
            priority: number;
            /** @description What its last attempt has asked, until that has a reply. */
            question?: string | null;
            /**
             * @description `task` or `result`, if the node does not accept that as genuine. It is left out then, a
             *     task that was done has failed, and `error` has the reason.
             */
            rejected?: string | null;
            /** @description Its last 16 KiB of questions and replies, the oldest first. */
            replies?: components["schemas"]["Reply"][];
            /** @description The accepted result; null if there is none, or if it is longer than 4,096 bytes, or a file. */
            result: components["schemas"]["Data"] | null;
            /** @description In that case, its name in `/v1/files`. */
            result_file: string | null;
            /** @description The same for `result_file`. */
            result_hash?: string | null;
            /** @description The same for its result. */
            result_signed_by: string | null;
            /** @description That of the result. */
            result_type?: string | null;
            /** @description The id of the node that has signed it; null if it is unsigned. */
            signed_by: string | null;
            /** @description `waiting`, `held`, `done`, `failed` or `cancelled`. */
            state: string;
            /** @description The open questions of its descendants. Only the request for one task has them. */
            subtask_questions?: components["schemas"]["SubtaskQuestion"][];
            /** @description Present if it belongs to a trace. For its worker, this is the parent of the work. */
            traceparent?: string | null;
            /**
             * @description If it has subtasks: the task itself and up to 199 descendants, each after its parent. Of one
             *     task's subtasks it has up to ten, first those that have failed, and as many steps and
             *     waits; of the root up to 100. Only the request for one task has this.
             */
            tree?: components["schemas"]["TreeTask"][];
            /**
             * @description Why it waits: `delay`, `retry`, `input`, `throttle`, `subtasks` or `signal`. It is left out
             *     if the task waits for a worker, a dependency or its key.
             */
            waits_for?: string | null;
            /**
             * Format: uint32
             * @description How many tokens of a throttle each attempt takes, unless that is 1.
             */
            weight?: number | null;
        };
        /** @description What to do with a task. */
        TaskVerb: "renew" | "finish" | "fail" | "release" | "retry" | "cancel" | "retry_later" | "give_up" | "needs_input" | "decline" | "await_subtasks" | "await_signals" | (string & {});
        /** @description The limits of a queue, for all its workers together. */
        Throttle: {
            /**
             * Format: uint32
             * @description How many tokens are saved up.
             */
            burst: number | null;
            /**
             * Format: uint32
             * @description How many attempts run at a time. With 0, the queue is paused.
             */
            concurrency: number | null;
            /** @description How many tokens come in which time, such as `60/m`. An attempt takes the weight of its task. */
            rate: string | null;
        };
        /** @description An agent token, without its secret. */
        TokenInfo: {
            /** @description The agent in whose name all its requests are made. */
            agent: string;
            /**
             * Format: uint64
             * @description When it was made, in milliseconds since 1970.
             */
            created_ms: number;
            /** @description The name by which it is revoked. It is not a secret. */
            id: string;
            /** @description Its rights. Without any, it is read-only. */
            rights: string[];
            /** @description Whether it is only for one run of a program, such as `knhk-mesh mcp`. */
            session: boolean;
            /**
             * Format: uint64
             * @description When it ends; null if it does not.
             */
            until_ms: number | null;
        };
        /** @description How far the linked peers of a node are, and which of them its rounds prefer. */
        Topology: {
            /** @description The last changes, oldest first. */
            changes: components["schemas"]["Regrouping"][];
            /** @description The linked peers, nearest group first. */
            peers: components["schemas"]["Distance"][];
            /**
             * Format: uint32
             * @description The number of rebalancings since the start.
             */
            rebalances: number;
            /** @description The number of peers that each strategy chose. An idle node chooses at random. */
            selections: {
                [key: string]: number;
            };
            /** @description `random`, `latency`, `hybrid` or `geographic`. */
            strategy: string;
        };
        /** @description The figures of the mesh or of a region. Most are null if no agent is included. */
        Totals: {
            /**
             * Format: uint64
             * @description The time since the oldest of these confirmed its numbers.
             */
            age_ms: number;
            /**
             * Format: double
             * @description The weighted average.
             */
            avg: number | null;
            /**
             * Format: uint64
             * @description The number of agents that reported.
             */
            count: number;
            /**
             * Format: double
             * @description The share of the reporting nodes that is included, 0-1.
             */
            coverage: number;
            /**
             * Format: double
             * @description The greatest number.
             */
            max: number | null;
            /**
             * Format: double
             * @description The least number.
             */
            min: number | null;
            /**
             * Format: double
             * @description An estimate of the median.
             */
            p50: number | null;
            /**
             * Format: double
             * @description An estimate of the 90th percentile.
             */
            p90: number | null;
            /**
             * Format: double
             * @description An estimate of the 99th percentile.
             */
            p99: number | null;
            /**
             * Format: double
             * @description The sum.
             */
            sum: number | null;
        };
        /** @description A step or a wait in a tree. */
        TreeStep: {
            /** @description `step` or `wait`. */
            kind: string;
            /**
             * Format: uint64
             * @description The time until the deadline of an open wait.
             */
            left_ms?: number | null;
            /** @description Its name. */
            name: string;
            /** @description The first 200 characters of what a wait asks. */
            question?: string | null;
            /** @description Present if that deadline has ended it. */
            timed_out?: boolean;
        };
        /** @description One task in a tree of subtasks. */
        TreeTask: {
            /**
             * Format: uint64
             * @description How many are done.
             */
            done: number;
            /**
             * Format: uint64
             * @description How many have failed or were cancelled.
             */
            failed: number;
            /** @description Its id. */
            id: string;
            /**
             * Format: uint8
             * @description 0 for the root, 1 for its subtasks, and so on.
             */
            level: number;
            /** @description The name of its queue. */
            queue: string;
            /** @description `waiting`, `held`, `done`, `failed` or `cancelled`. */
            state: string;
            /**
             * @description Present if it is a step or a wait. `queue` is then that of its parent, and `id` names no
             *     task there. The counts of its parent include it.
             */
            step?: components["schemas"]["TreeStep"] | null;
            /**
             * Format: uint64
             * @description How many of its own subtasks wait or are running.
             */
            unfinished: number;
        };
        /** @description The direct messages that wait for one member. */
        Undelivered: {
            /** @description Whether the member is here. */
            here: boolean;
            /**
             * Format: uint
             * @description The number of messages.
             */
            messages: number;
            /** @description The name of the member. */
            to: string;
        };
        /** @description What was forgotten. */
        Withdrawn: {
            /**
             * Format: uint64
             * @description The number of tasks, without their descendants; 0 without `forget`.
             */
            forgotten: number;
            /** @description With `forget`, those of `ids` that are not among them. */
            skipped: components["schemas"]["SkippedTask"][];
        };
        /** @description A process that waits for a task of a queue, or holds one. */
        Worker: {
            /**
             * Format: uint32
             * @description How many of its attempts have failed in a row.
             */
            failures: number;
            /**
             * Format: uint64
             * @description Tells the processes of one name apart. It is below 2^53.
             */
            id: number;
            /** @description The name of its node, or `agent@node`. */
            name: string;
            /**
             * Format: uint64
             * @description What is left of its pause, if it fails where others do not.
             */
            paused_ms: number | null;
            /** @description The name of the queue. */
            queue: string;
            /** @description The ids of the tasks that it holds. */
            tasks: string[];
        };
        /** @description A group that has most of its voters in one zone, although its members are in several. */
        ZoneWarning: {
            /** @description What stops without the zone, and what to do. */
            message: string;
            /** @description The region of the group; null for the mesh. */
            region: string | null;
            /** @description The zone. */
            zone: string;
        };
    };
    responses: never;
    parameters: never;
    requestBodies: never;
    headers: never;
    pathItems: never;
}
export type $defs = Record<string, never>;
export type operations = Record<string, never>;
