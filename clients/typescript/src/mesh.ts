// The methods of the client.

import {
    addMany,
    addOne,
    addWithOthers,
    TASK_OPTIONS,
    toParts,
    withStoredBodies,
} from "./adding.js";
import { NewTask, type AddTasksOptions, type TaskOptions } from "./adding.js";
import { AttemptLease, TAKE_OPTIONS, type Handler, type TakeOptions } from "./attempt.js";
import { writeMany } from "./batches.js";
import { ClaimLease, type ClaimOptions, type HoldOptions } from "./claim.js";
import type { Client, Query } from "./client.js";
import { CallerContext } from "./context.js";
import { asBytes, decode, encode, escape, parseJson, requireList } from "./data.js";
import type { Data, Input, Name, Wire } from "./data.js";
import { hasCode, ifFound, MeshError } from "./errors.js";
import * as files from "./files.js";
import { Future } from "./futures.js";
import { InboxReader, type Inbox } from "./inbox.js";
import type { Claim } from "./lease.js";
import {
    Follower,
    taskPath,
    toLog,
    type FollowLogsOptions,
    type Log,
    type LogChunk,
} from "./logs.js";
import { MAP_OPTIONS, Mapper, type MapOptions } from "./map.js";
import { toItem, toLetter, toMessage } from "./models.js";
import type * as models from "./models.js";
import { checkOptions } from "./options.js";
import { inOtherProjects, inProject } from "./paths.js";
import { store } from "./payloads.js";
import { QueueReader } from "./queues.js";
import { ResultFollower, type FinishedTask, type ResultOptions } from "./results.js";
import type { Session } from "./session.js";
import { within, type WaitOptions } from "./stalls.js";
import { Events, type Stream, type StreamOptions } from "./streams.js";
import { abortable, ms, type Abortable, type Duration } from "./time.js";
import { KeyOrder } from "./key-order.js";
import {
    CONDITION_TIMEOUT,
    update,
    type JsonEdit,
    type Edit,
    type UpdateOptions,
} from "./update.js";
import { encodeValue, serialize } from "./values.js";
import { cancelKeys, forget, keyFields, type Keys } from "./withdrawals.js";
import { work, type WorkOptions } from "./worker.js";

export interface WriteOptions extends Abortable {
    /** After so long it expires. By default it stays. */
    ttl?: Duration;
}

export interface DeleteOptions extends Abortable {
    /**
     * Rejects with `precondition_failed` unless the key has this `version` of `item`. Of such writes
     * on one version, at most one succeeds in the mesh. They take the lock of `update`.
     */
    ifVersion?: string;
}

export interface SetOptions extends WriteOptions, DeleteOptions {
    /** Rejects with `precondition_failed` if the key has a value. It is checked like `ifVersion`. */
    ifAbsent?: boolean;
}

export interface InboxOptions extends Abortable {
    /** Ends when no letter has come for so long. By default there is no limit. */
    wait?: Duration;
    /** A letter at which readers have failed so often returns to its sender. */
    maxDeliveries?: number;
}

export interface InviteOptions extends Abortable {
    /** The only rights of the new members, such as `["write:ci/*"]`. An empty list makes readers. */
    allow?: readonly string[];
    /** A role that gives them rights, such as `"worker:lint"`. */
    role?: string;
    uses?: number;
    within?: Duration;
    ephemeral?: boolean;
}

export interface FreezeOptions extends Abortable {
    /** The path of the operator's key on the node's machine, unless that is an admin or the founder. */
    key?: string;
}

/** What is left out stays as it is. */
export interface ThrottleOptions extends Abortable {
    /** Such as `"60/m"`, or `"off"`. */
    rate?: string;
    /** How many tokens of the rate are saved up. Without it, tasks are spaced evenly. */
    burst?: number;
    /** How many tasks run at a time. 0 pauses the queue. */
    concurrency?: number | "off";
    /** Ends the wait that `RetryLater` has put on the whole queue. */
    liftHold?: boolean;
}

type With<T> = T & Abortable;

function precondition({ ifVersion, ifAbsent }: SetOptions): string | undefined {
    if (ifVersion === undefined) return ifAbsent ? "if-none-match: *" : undefined;
    if (ifAbsent || typeof ifVersion !== "string" || !/^\w+$/.test(ifVersion))
        throw new TypeError("ifVersion (the `version` of `item`) cannot be used with ifAbsent");
    return `if-match: "${ifVersion}"`;
}

/** Makes the first request of a follower, and closes it if that fails. */
async function started<F extends Follower | ResultFollower>(
    follower: F,
    signal: AbortSignal | undefined,
): Promise<F> {
    try {
        await follower.start(signal);
    } catch (error) {
        await follower.close();
        throw error;
    }
    return follower;
}

/** A star would be taken literally, and the answer would look like that of an empty mesh. */
function requirePrefix(prefix: string): void {
    if (typeof prefix !== "string" || !prefix.endsWith("*")) return;
    const help = `use ${JSON.stringify(prefix.replace(/\*+$/, ""))}`;
    throw new MeshError("usage", "a prefix is not a pattern, so it cannot end with a star", help);
}

/** The mesh as one agent or node sees it. All methods reject with a `MeshError` if they fail. */
export class Mesh implements AsyncDisposable {
    /** Where others send messages for this agent or node. */
    address = "";
    readonly #session: Session;
    readonly #keyOrder = new KeyOrder();
    readonly #client: Client;
    #lastWarning = "";

    /** @internal */
    constructor(session: Session) {
        this.#session = session;
        this.#client = session.client;
    }

    /** Flushes, gives back all that this connection holds, and ends it. */
    close(): Promise<void> {
        return this.#session.close();
    }

    [Symbol.asyncDispose](): Promise<void> {
        return this.close();
    }

    async #read<T>(path: string, query: Query, options: Abortable): Promise<T> {
        const { signal } = checkOptions(options);
        return this.#client.ask<T>("GET", path, { query, signal });
    }

    /** Returns the value of a key, or undefined if this node has none. */
    async get(key: Name, options: Abortable = {}): Promise<models.Value | undefined> {
        const item = await ifFound(this.#read<Wire["Item"]>(`keys/${escape(key)}`, {}, options));
        return (item && toItem(item).value) ?? undefined;
    }

    /** Returns a single value as bytes, also if it is valid UTF-8. */
    async getBytes(key: Name, options: Abortable = {}): Promise<Buffer | undefined> {
        const value = await this.get(key, options);
        return value === undefined ? undefined : asBytes(value);
    }

    /** Returns a key with its value, its author and its version, or undefined if this node has none. */
    async item(key: Name, options: Abortable = {}): Promise<models.VersionedItem | undefined> {
        const { signal } = checkOptions(options);
        const call = await ifFound(this.#client.send("GET", `keys/${escape(key)}`, { signal }));
        if (!call) return undefined;
        const version = /^etag: "(.*)"$/m.exec(call.headers)?.[1] ?? "";
        return { ...toItem(parseJson(call.body)), version };
    }

    /** Returns the keys that begin with `prefix`, with their values and authors. */
    async items(prefix = "", options: Abortable = {}): Promise<models.Item[]> {
        requirePrefix(prefix);
        return (await this.#read<Wire["Item"][]>("keys", { prefix }, options)).map(toItem);
    }

    #write(method: string, key: Name, body: Data | object, options: SetOptions): Promise<unknown> {
        const header = precondition(options);
        return this.#client.send(method, `keys/${escape(key)}`, {
            ...(typeof body === "string" || Buffer.isBuffer(body) ? { body } : { json: body }),
            query: { ttl_ms: ms(options.ttl) },
            repeat: "keyed",
            header,
            waiting: header ? CONDITION_TIMEOUT : 0,
            signal: options.signal,
        });
    }

    /** Sets a value. Of two writes, the later one wins, so agents edit one value with `update`. */
    async set(key: Name, value: Input, options: SetOptions = {}): Promise<void> {
        checkOptions(options, "ttl", "ifVersion", "ifAbsent");
        await this.#write("PUT", key, serialize(value), options);
    }

    /**
     * Replaces the value of a key by what `edit` makes of it, and returns the new value. No edit of
     * another `update` is lost, from whichever node. It runs under a lock, which needs the voters, and
     * is called again if the lock is lost or a plain write arrives meanwhile. It returns a text or
     * bytes, unless you pass `json`.
     *
     * Rejects with `Taken` if others hold the lock for the whole `wait`, and with the code
     * `unavailable` if the last edit is only on a node that is offline. After `no_majority`, `timeout`
     * or `unreachable`, the value may have been written.
     */
    update(key: Name, edit: Edit, options?: UpdateOptions & { json?: false }): Promise<Data>;
    /** The same for a value in JSON: `edit` gets it decoded, and its result is encoded. */
    update<T>(key: Name, edit: JsonEdit<T>, options: UpdateOptions & { json: true }): Promise<T>;
    async update(
        key: Name,
        edit: Edit | JsonEdit<unknown>,
        options: UpdateOptions & { json?: boolean } = {},
    ): Promise<unknown> {
        checkOptions(options, "ttl", "wait", "json");
        return update(this.#client, key, edit as JsonEdit<unknown>, options);
    }

    /**
     * Sets many values in their order, much faster than one by one. This is no transaction. After a
     * failure, `details.written` has the positions of the values that are known to be set.
     */
    async setMany(
        values: Iterable<readonly [Name, Input]> | Record<string, Input>,
        options: WriteOptions = {},
    ): Promise<void> {
        const { ttl, signal } = checkOptions(options, "ttl");
        const entries = Symbol.iterator in values ? values : Object.entries(values);
        const request = { query: { ttl_ms: ms(ttl) }, repeat: "keyed", signal } as const;
        await writeMany(this.#client, "keys", entries, request);
    }

    /** Deletes a value of any type, and returns whether there was one. */
    async delete(key: Name, options: DeleteOptions = {}): Promise<boolean> {
        checkOptions(options, "ifVersion");
        return Boolean(await ifFound(this.#write("DELETE", key, "", options)));
    }

    /** Adds to a counter. After `ttl`, all that this node has added stops counting. */
    async incr(key: Name, by: number | bigint = 1, options: WriteOptions = {}): Promise<void> {
        checkOptions(options, "ttl");
        if (typeof by !== "bigint" && !Number.isSafeInteger(by)) {
            throw new TypeError(
                "a counter changes by a whole number, which beyond 2^53 is a bigint",
            );
        }
        await this.#write("POST", key, { increment: by }, options);
    }

    /** Adds a member to a set. */
    async add(key: Name, member: Name, options: WriteOptions = {}): Promise<void> {
        checkOptions(options, "ttl");
        await this.#write("POST", key, { add: encode(member) }, options);
    }

    /** Removes a member from a set, and returns whether it was there. */
    async remove(key: Name, member: Name, options: Abortable = {}): Promise<boolean> {
        const { signal } = checkOptions(options);
        return Boolean(
            await ifFound(this.#write("POST", key, { remove: encode(member) }, { signal })),
        );
    }

    /** Opens the changes of the keys under `prefix`; `existing` begins with those that exist. */
    async watch(
        prefix = "",
        options: StreamOptions & { existing?: boolean } = {},
    ): Promise<Stream<models.Item>> {
        checkOptions(options, "existing", "onMissed");
        requirePrefix(prefix);
        const query = { prefix, existing: options.existing };
        return Events.open(this.#client, "watch", query, toItem, options);
    }

    /**
     * Stores the file at a path, some bytes, or a stream. Returns when a second lasting member has a
     * copy. If none takes one, `shortfall` says why. An ephemeral node fails with `unavailable`
     * unless one permanent member has a copy.
     */
    async putFile(
        name: string,
        source: files.FileSource,
        options: WriteOptions = {},
    ): Promise<models.FileInfo> {
        const { ttl, signal } = checkOptions(options, "ttl");
        return files.put(this.#client, name, source, ms(ttl), signal);
    }

    /** Writes a file to a path, which is replaced when the file is complete. */
    async getFile(
        name: string,
        path: string | URL,
        options: Abortable = {},
    ): Promise<models.FileInfo> {
        const { signal } = checkOptions(options);
        return files.get(this.#client, name, path, signal);
    }

    /** Yields the bytes of a file, for `for await`, `pipeline` or `buffer` of node:stream/consumers. */
    async *readFile(name: string, options: Abortable = {}): AsyncGenerator<Buffer, void> {
        const { signal } = checkOptions(options);
        yield* files.download(this.#client, await files.lookUp(this.#client, name, signal), signal);
    }

    /** Returns the files whose names begin with `prefix`. */
    async files(prefix = "", options: Abortable = {}): Promise<models.FileInfo[]> {
        requirePrefix(prefix);
        return this.#read("files", { prefix }, options);
    }

    /** Deletes a file at every node, and returns whether there was one. */
    async deleteFile(name: string, options: Abortable = {}): Promise<boolean> {
        const { signal } = checkOptions(options);
        const request = { repeat: "never", signal } as const;
        return Boolean(
            await ifFound(this.#client.send("DELETE", `files/${escape(name)}`, request)),
        );
    }

    /**
     * Publishes a message on a topic. If the node crashes during the call, the code is `unreachable`,
     * and the message may or may not have been published.
     *
     * With `wait: false`, the message goes into a buffer, which is sent in order and in batches. The
     * call waits only while the buffer has 1,024 messages or 1 MiB. `flush` reports what has failed.
     */
    async publish(
        topic: string,
        message: Input,
        options: With<{ wait?: boolean }> = {},
    ): Promise<void> {
        const { wait = true, signal } = checkOptions(options, "wait");
        const [{ publisher }, body] = [this.#session, serialize(message)];
        if (!wait) return publisher.add(topic, body, signal);
        if (publisher.pending) await publisher.drain(signal);
        await this.#client.send("POST", `topics/${escape(topic)}`, {
            body,
            repeat: "never",
            signal,
        });
    }

    /**
     * Waits until the node has the messages and answers that were given with `wait: false`. Rejects
     * with the first error of a message since the last `flush`, whose `details.failed` counts the
     * messages in doubt.
     */
    async flush(options: Abortable = {}): Promise<void> {
        const { signal } = checkOptions(options);
        await this.#session.answers.drain(signal);
        return this.#session.publisher.flush(signal);
    }

    /**
     * Publishes many messages in their order. After a failure, `details.written` has the positions of
     * those that are known to be out.
     */
    async publishMany(
        topic: string,
        messages: Iterable<Input>,
        options: Abortable = {},
    ): Promise<void> {
        const { signal } = checkOptions(options);
        requireList("messages", messages);
        function* entries(): Generator<[string, Input]> {
            for (const message of messages) yield [topic, message];
        }
        await this.#session.publisher.drain(signal);
        await writeMany(this.#client, "topics", entries(), { repeat: "never", signal });
    }

    /**
     * Opens the messages on a topic, or with `build/*` on all that begin with `build/`. With `since`,
     * they begin with the recent ones that the node still has.
     */
    async subscribe(
        topic: string,
        options: StreamOptions & { since?: Duration } = {},
    ): Promise<Stream<models.Message>> {
        checkOptions(options, "since", "onMissed");
        const query = { since_ms: ms(options.since) };
        return Events.open(this.#client, `topics/${escape(topic)}`, query, toMessage, options);
    }

    /**
     * Sends a message to `agent@node`, to an agent or to a node, which gets it when it is there. If
     * that node has never seen the agent, the message waits for it, and a warning has the nearest name.
     */
    async send(address: string, message: Input, options: Abortable = {}): Promise<void> {
        const { signal } = checkOptions(options);
        const request = { body: serialize(message), repeat: "keyed", signal } as const;
        const path = `mail/${escape(address)}`;
        const { warning } = await this.#client.ask<Wire["Queued"]>("POST", path, request);
        if (warning && warning !== this.#lastWarning)
            this.#client.warn((this.#lastWarning = warning));
    }

    /**
     * Asks a question, and returns the answer. The receiver finds it in its inbox, and answers with
     * `reply`. It fails at once if nobody is there, and with the code `timeout` after `timeout` (30 s).
     */
    async ask(
        address: string,
        message: Input,
        options: With<{ timeout?: Duration }> = {},
    ): Promise<models.Letter> {
        const { timeout = 30_000, signal } = checkOptions(options, "timeout");
        const [waiting, path] = [ms(timeout), `questions/${escape(address)}`];
        const request = {
            body: serialize(message),
            query: { timeout_ms: waiting },
            waiting,
            signal,
        };
        return toLetter(await this.#client.ask("POST", path, { ...request, repeat: "never" }));
    }

    /**
     * Answers a question. If the letter is no question, its sender gets a message. Returns false and
     * warns if the asker has stopped waiting, which must not end a loop that answers all others.
     *
     * With `wait: false`, the answer to a question is only sent: the result is true, and any failure
     * is a warning. The call waits only while 256 answers or 1 MiB are unconfirmed.
     */
    async reply(
        letter: models.Letter,
        message: Input,
        options: With<{ wait?: boolean }> = {},
    ): Promise<boolean> {
        const { wait = true, signal } = checkOptions(options, "wait");
        if (!letter.is_question)
            return this.send(letter.reply_to, message, { signal }).then(() => true);
        if (!wait) {
            const path = `answers/${escape(letter.id)}`;
            await this.#session.answers.send(path, serialize(message), signal);
            return true;
        }
        try {
            const request = { body: serialize(message), repeat: "never", signal } as const;
            await this.#client.send("POST", `answers/${escape(letter.id)}`, request);
            return true;
        } catch (error) {
            if (!hasCode(error, "too_late")) throw error;
            this.#client.warn(`an answer was not sent: ${error.summary}`);
            return false;
        }
    }

    /**
     * Returns the unread letters. A letter is removed when the next one is asked for, or by `ack`. So
     * a loop that throws or breaks gets it again. Of several readers, one gets each letter.
     */
    inbox(options: InboxOptions = {}): Inbox {
        const { maxDeliveries = 1 } = checkOptions(options, "wait", "maxDeliveries");
        if (!Number.isSafeInteger(maxDeliveries) || maxDeliveries < 1)
            throw new TypeError("maxDeliveries must be a whole number of at least 1");
        return this.#inbox(options);
    }

    #inbox({ wait = Infinity, maxDeliveries, signal }: InboxOptions, once?: true): Inbox {
        this.#client.closing.throwIfAborted();
        const idle = wait === Infinity ? undefined : ms(wait);
        const query = { idle_ms: idle, once, max_deliveries: maxDeliveries };
        return new InboxReader(this.#client, this.#session.removals, query, signal);
    }

    /** Removes the next letter from the inbox and returns it, or undefined after `wait`. */
    async receive(
        options: Omit<InboxOptions, "maxDeliveries"> = {},
    ): Promise<models.Letter | undefined> {
        checkOptions(options, "wait");
        const letters = this.#inbox(options, true);
        for await (const letter of letters) {
            // Closing at the same time keeps the node from lending the next letter for long.
            await Promise.all([letters.ack(), letters.close()]);
            return letter;
        }
        this.#client.closing.throwIfAborted();
    }

    /**
     * Holds a claim during `work`, marks it as done, and returns what `work` returned. If that throws,
     * the claim is freed. Rejects with `Done` if it is done, `Taken` if somebody else holds it, and
     * `Lost` if it could not be renewed. `claim.signal` aborts before it expires.
     */
    async claim<T>(
        name: string,
        work: (claim: Claim) => T | Promise<T>,
        options: ClaimOptions = {},
    ): Promise<T> {
        checkOptions(options, "ttl", "wait", "lock", "doneFor");
        return new ClaimLease(this.#session, name, options).run(work);
    }

    /**
     * Frees a claim that is done, and returns false if it was free already; its next holder then no
     * longer waits for the writes of earlier ones. On the socket of an admin, it also frees one that
     * a frozen or denied node holds.
     */
    async reopen(name: string, options: Abortable = {}): Promise<boolean> {
        const { signal } = checkOptions(options);
        const path = `claims/${escape(name)}`;
        const answer = await this.#client.askRetrying<Wire["Reopened"]>("DELETE", path, { signal });
        if (answer.revoked_fence) {
            const what = `revoked the claim ${name} with the fence ${answer.revoked_fence}`;
            this.#client.warn(`${what}; its holder may still be working`);
        }
        return answer.reopened;
    }

    /**
     * Holds files or folders of the current project during `work`, all of them or none. Rejects with
     * `Taken` if one overlaps a path of somebody else, and otherwise acts as `claim` with `lock`.
     * Without `project`, they are also held in each other repository that contains them.
     */
    async reserve<T>(
        paths: string | readonly string[],
        work: (claim: Claim) => T | Promise<T>,
        options: HoldOptions & { project?: string } = {},
    ): Promise<T> {
        checkOptions(options, "ttl", "wait", "project");
        const given = typeof paths === "string" ? [paths] : paths;
        const [found, inside] = await inProject(given);
        const others = options.project === undefined ? await inOtherProjects(given) : [];

        const [project, terms] = [options.project ?? found, { ...options, lock: true }];
        return new ClaimLease(this.#session, project, terms, inside, others).run(work);
    }

    /** Returns the claims under `prefix` that are held or done. */
    async claims(prefix = "", options: Abortable = {}): Promise<models.ClaimInfo[]> {
        requirePrefix(prefix);
        return this.#read("claims", { prefix }, options);
    }

    /** Adds a task, and returns its id. A known id changes nothing, or is a `conflict` if its body differs. */
    async addTask(
        queue: string,
        body: Input,
        options: With<TaskOptions & { id?: string }> = {},
    ): Promise<string> {
        checkOptions(options, "id", ...TASK_OPTIONS);
        const add = (): Promise<string> => addOne(this.#session, queue, body, options);
        return this.#keyOrder.inTurn(queue, [options.key], options.signal, add);
    }

    /**
     * Adds many tasks in their order, and returns their ids. A `NewTask` overrides `options`.
     *
     * If the queue has one of the ids with another body, the code is `conflict`, and nothing is added.
     * After a failure, `details.added` has the ids of those that are known to be added.
     */
    async addTasks(
        queue: string,
        tasks: Iterable<Input | NewTask> | AsyncIterable<Input | NewTask>,
        options: AddTasksOptions = {},
    ): Promise<string[]> {
        checkOptions(options, "batch", ...TASK_OPTIONS);
        // An iterator can be read only once, so the keys of its own tasks are not known yet.
        const known: unknown[] = Array.isArray(tasks) ? tasks : [];
        const keys = known.map((it) => (it instanceof NewTask ? it.options.key : undefined));
        const add = (): Promise<string[]> => addMany(this.#client, queue, tasks, options);
        return this.#keyOrder.inTurn(queue, [options.key, ...keys], options.signal, add);
    }

    /**
     * Holds the next task during `handler`, and finishes it with what that returns. An error fails the
     * attempt, and is thrown again. Rejects with `Empty` if no task comes, and with `Lost` if the task
     * is cancelled, over its limit, or taken by another worker. Of several queues, the first one with
     * a task is taken.
     */
    async take<T extends Input | void>(
        queue: string | readonly string[],
        handler: Handler<T>,
        options: TakeOptions = {},
    ): Promise<T> {
        checkOptions(options, ...TAKE_OPTIONS);
        const context = new CallerContext();
        for (;;) {
            const attempt = new AttemptLease(this.#session, queue, options);
            try {
                return await attempt.run(handler, context);
            } catch (error) {
                // The task was given back while the event loop was blocked, so take another.
                if (!attempt.wasOverdue) throw error;
            }
        }
    }

    /**
     * Takes tasks until `take` would reject with `Empty`, or until `drain` or `close`. A task that
     * fails does not end it. Returns how many tasks it has finished.
     */
    async work(
        queue: string | readonly string[],
        handler: Handler,
        options: WorkOptions = {},
    ): Promise<number> {
        checkOptions(options, ...TAKE_OPTIONS, "concurrency", "drain", "lists", "onError");
        this.#client.closing.throwIfAborted();
        return work(this.#session, queue, handler, options);
    }

    /**
     * Runs a task for each item, and yields the results in order while the job runs. It reads `items`
     * lazily, forgets its tasks, and cancels the rest if the loop ends early. `timeout` limits the wait
     * for each result.
     *
     * A task without a result throws `TaskFailed`. The other results then stay, and a second run with
     * the error's `details.batch` as its `batch` uses them.
     */
    map<T = unknown, I extends Input | bigint = Input>(
        queue: string,
        items: Iterable<I> | AsyncIterable<I>,
        options: MapOptions<I> = {},
    ): AsyncGenerator<T, void> {
        checkOptions(options, ...MAP_OPTIONS);
        return new Mapper(this.#session, queue, items, options).results() as AsyncGenerator<
            T,
            void
        >;
    }

    /** Adds one task as `map` does, and returns what waits for its result. */
    async submit<T = unknown>(
        queue: string,
        item: Input | bigint,
        options: With<TaskOptions & { id?: string }> = {},
    ): Promise<Future<T>> {
        const { signal } = checkOptions(options, "id", ...TASK_OPTIONS);
        const [client, { data: body, type }] = [this.#client, encodeValue(item)];
        return this.#keyOrder.inTurn(queue, [options.key], signal, async () => {
            const task = { ...options, body, type };
            const tasks = await withStoredBodies(client, queue, [task], signal);
            const parts = await toParts(client, queue, tasks, signal);
            const [fields] = parts.flat() as [object];
            const added = await addWithOthers(this.#session, queue, fields, signal);
            return new Future<T>(client, queue, added.id, added.new);
        });
    }

    /** Returns what waits for the result of a task that any program has added. It asks nothing yet. */
    future<T = unknown>(queue: string, id: string, options: Abortable = {}): Future<T> {
        checkOptions(options).signal?.throwIfAborted();
        if (typeof queue !== "string" || typeof id !== "string")
            throw new TypeError("pass the queue and the id of a task, both as texts");
        return new Future<T>(this.#client, queue, id, false);
    }

    /**
     * Answers the question of a task, which then runs again. `fence` names the question: pass that of
     * the task that was shown. Without it, only the first question of a task can be answered.
     */
    async replyToTask(
        queue: string,
        id: string,
        text: string,
        options: With<{ fence?: models.Fence }> = {},
    ): Promise<void> {
        const { fence, signal } = checkOptions(options, "fence");
        const request = { json: { text, fence }, signal };
        await this.#client.askRetrying("POST", taskPath("replies", queue, id), request);
    }

    /**
     * Ends the wait `name` of a task, whose `waitFor` returns `value`, or true without one. An early
     * signal is kept. The code is `too_late` after the timeout or the end of the task, and `conflict`
     * after another value.
     */
    async signal(
        queue: string,
        id: string,
        name: string,
        value?: NonNullable<Input>,
        options: Abortable = {},
    ): Promise<void> {
        const [client, { signal }] = [this.#client, checkOptions(options)];
        // A value that is undefined by mistake must not approve anything, so the encoder refuses it.
        const { data, type: value_type } = encodeValue(arguments.length > 3 ? value : true);
        const json = { name, value_type, ...(await store(client, queue, "value", data, signal)) };
        await client.askRetrying("POST", `signals/${escape(queue)}/${escape(id)}`, {
            json,
            signal,
        });
    }

    /** Limits a queue for all its workers together, and returns it. */
    async throttle(queue: string, options: ThrottleOptions = {}): Promise<models.Queue> {
        const { signal, liftHold, ...limits } = checkOptions(
            options,
            "rate",
            "burst",
            "concurrency",
            "liftHold",
        );
        const json = { ...limits, lift_hold: liftHold };
        return this.#client.askRetrying("PUT", `throttles/${escape(queue)}`, { json, signal });
    }

    /** Returns one task with its history, also with a long body, result or checkpoint. */
    async task(queue: string, id: string, options: Abortable = {}): Promise<models.Task> {
        const { signal } = checkOptions(options);
        return new QueueReader(this.#client, queue, signal).task(id);
    }

    /** Returns the steps and waits of a task with their results, the oldest first. */
    async steps(queue: string, id: string, options: Abortable = {}): Promise<models.Step[]> {
        const { signal } = checkOptions(options);
        return new QueueReader(this.#client, queue, signal).steps(id);
    }

    /**
     * Returns the tasks of a queue in the order of their adding, or only those in one state or with one
     * key. With `keyPrefix`, they are sorted by key first.
     */
    async tasks(
        queue: string,
        options: With<{ state?: models.TaskState; key?: string; keyPrefix?: string }> = {},
    ): Promise<models.Task[]> {
        const { state, signal } = checkOptions(options, "state", "key", "keyPrefix");
        return new QueueReader(this.#client, queue, signal).tasks({ state, ...keyFields(options) });
    }

    /**
     * Returns the results of a queue or a batch by their ids, in the order of their adding. Rejects
     * with `Incomplete`, which has the other results, if a task is not done or was forgotten.
     */
    async results(
        queue: string,
        options: With<{ batch?: string }> = {},
    ): Promise<Map<string, Data>> {
        const { batch, signal } = checkOptions(options, "batch");
        return new QueueReader(this.#client, queue, signal).results(batch);
    }

    /**
     * Waits until no task of a queue or a batch waits or is held, and returns its counts. Once the
     * leaders have answered, it goes on while they are absent. If tasks vanish, the code is `not_found`.
     */
    async waitForTasks(
        queue: string,
        options: WaitOptions & { batch?: string } = {},
    ): Promise<models.Queue> {
        const { batch } = checkOptions(options, "batch", "timeout");
        return within(this.#client, queue, options, (signal) => {
            const reader = new QueueReader(this.#client, queue, signal);
            return batch === undefined ? reader.wait() : reader.waitForBatch(batch);
        });
    }

    /**
     * Opens the finished tasks of a queue or a batch, until none is unfinished. It goes on through
     * restarts and elections. At its end, it throws `Incomplete` if tasks were forgotten unread.
     */
    async followResults(queue: string, options: ResultOptions = {}): Promise<Stream<FinishedTask>> {
        checkOptions(options, "batch", "asFinished", "after");
        return started(new ResultFollower(this.#client, queue, options), options.signal);
    }

    /** Returns the output of the last attempt, or of the one with a `fence` of `Task.history`. */
    async logs(
        queue: string,
        id: string,
        options: With<{ fence?: models.Fence }> = {},
    ): Promise<Log> {
        const { fence = 0, signal } = checkOptions(options, "fence");
        const path = taskPath("logs", queue, id);
        return toLog(await this.#client.askRetrying("GET", path, { query: { fence }, signal }));
    }

    /**
     * Opens the output of all starts of a task, until it is finished. It goes on through restarts
     * and elections, and a cursor is valid at every node.
     */
    async followLogs(
        queue: string,
        id: string,
        options: FollowLogsOptions = {},
    ): Promise<Stream<LogChunk>> {
        const { signal } = checkOptions(options, "after", "tree");
        return started(new Follower(this.#client, queue, id, options), signal);
    }

    /** Returns the workers of one queue or of all, with the tasks that they hold. */
    async workers(queue?: string, options: Abortable = {}): Promise<models.WorkerInfo[]> {
        const { signal } = checkOptions(options);
        return this.#client.askRetrying("GET", "workers", { query: { queue }, signal });
    }

    /** Returns the queues. */
    async queues(options: Abortable = {}): Promise<models.Queue[]> {
        const { signal } = checkOptions(options);
        return this.#client.askRetrying("GET", "queues", { signal });
    }

    /** Gives a failed or cancelled task all its attempts again. */
    async retryTask(queue: string, id: string, options: Abortable = {}): Promise<void> {
        const { signal } = checkOptions(options);
        const request = { json: { action: "retry" }, signal };
        await this.#client.askRetrying("POST", taskPath("tasks", queue, id), request);
    }

    /** Cancels a task that waits or is held. Those that depend on it fail. */
    async cancelTask(queue: string, id: string, options: Abortable = {}): Promise<void> {
        const { signal } = checkOptions(options);
        const request = { json: { action: "cancel" }, signal };
        await this.#client.askRetrying("POST", taskPath("tasks", queue, id), request);
    }

    /** Cancels the unfinished tasks of a key or a prefix with their subtasks, and returns their number. */
    async cancelTasks(queue: string, keys: Keys, options: Abortable = {}): Promise<number> {
        return cancelKeys(this.#client, queue, keys, checkOptions(options).signal);
    }

    /**
     * Deletes tasks with their subtasks, steps, logs and payloads: by one id, several ids, a key or a
     * prefix. Unfinished ones are cancelled first. Returns their number, without unknown ids.
     */
    async forget(
        queue: string,
        which: string | Iterable<string> | Keys,
        options: Abortable = {},
    ): Promise<number> {
        return forget(this.#client, queue, which, checkOptions(options).signal);
    }

    /** Forgets the finished tasks of a queue, except those of running jobs. Returns their number. */
    async clearQueue(queue: string, options: Abortable = {}): Promise<number> {
        const { signal } = checkOptions(options);
        const path = `queues/${escape(queue)}`;
        return (await this.#client.askRetrying<Wire["Cleared"]>("DELETE", path, { signal }))
            .removed;
    }

    /** Finds agents in the whole mesh. */
    async find(
        options: With<{
            skill?: string;
            state?: models.AgentState;
            region?: string;
            limit?: number;
        }> = {},
    ): Promise<models.Found> {
        const { signal, ...query } = checkOptions(options, "skill", "state", "region", "limit");
        return this.#read("agents", query, { signal });
    }

    /** Tells others what this agent does. */
    async setState(state: models.AgentState, note = "", options: Abortable = {}): Promise<void> {
        const { signal } = checkOptions(options);
        if (!this.#session.agent) {
            throw new MeshError("usage", "the agent has no name", "pass one to `connect`");
        }
        signal?.throwIfAborted();
        this.address = await abortable(this.#session.attach({ state, note }), signal);
    }

    /** Sets the number that this agent contributes to `aggregate` while it is attached. */
    async report(
        key: string,
        value: number,
        options: With<{ weight?: number }> = {},
    ): Promise<void> {
        const { weight = 1, signal } = checkOptions(options, "weight");
        await this.#session.report(key, { value, weight }, signal);
    }

    /** Returns the totals of what all agents report. A report takes three seconds to arrive. */
    async aggregate(key: string, options: Abortable = {}): Promise<models.Summary> {
        return this.#read(`summaries/${escape(key)}`, {}, options);
    }

    /** Returns the state of the node. */
    status(options: Abortable = {}): Promise<models.Status> {
        return this.#read("status", {}, options);
    }

    /** A request that must not count twice. */
    #change<T>(
        method: string,
        path: string,
        json: object | undefined,
        signal?: AbortSignal,
    ): Promise<T> {
        return this.#client.ask<T>(method, path, { json, repeat: "never", signal });
    }

    /** Returns an invitation for `knhk-mesh join`. It is a secret, and needs the node's socket. */
    async invite(options: InviteOptions = {}): Promise<string> {
        checkOptions(options, "allow", "role", "uses", "within", "ephemeral");
        const { allow, role, uses, within, ephemeral, signal } = options;
        requireList("allow", allow);
        const roles = role === undefined ? undefined : [role];
        const json = { allow, roles, uses, within_ms: ms(within), ephemeral };
        return (await this.#change<Wire["Invited"]>("POST", "invitations", json, signal))
            .invitation;
    }

    /** Returns the agent token of this connection, and the rights of its node. */
    rights(options: Abortable = {}): Promise<models.Rights> {
        return this.#read("rights", {}, options);
    }

    /**
     * Makes a token for `agent`, with rights such as `"write:notes/*"`, and those of roles such as
     * `"worker:lint"`. Without any, it can only look. This needs the node's socket.
     */
    async createToken(
        agent: string,
        options: WriteOptions & { allow?: readonly string[]; roles?: readonly string[] } = {},
    ): Promise<models.CreatedToken> {
        checkOptions(options, "allow", "roles", "ttl");
        const { allow = [], roles = [], ttl, signal } = options;
        requireList("allow", allow);
        requireList("roles", roles);
        const json = { agent, allow, roles, ttl_ms: ms(ttl) };
        const created = await this.#change<models.CreatedToken>("POST", "tokens", json, signal);
        // `console.log` does not show the secret.
        const value = (): object => ({ ...created, token: "(secret)" });
        return Object.defineProperty(created, Symbol.for("nodejs.util.inspect.custom"), { value });
    }

    /** Returns the agent tokens of the node, without their secrets. */
    tokens(options: Abortable = {}): Promise<models.Token[]> {
        return this.#read("tokens", {}, options);
    }

    /** Ends the token with this id, or all of the agent with this name, and returns them. */
    async revokeToken(name: string, options: Abortable = {}): Promise<models.Token[]> {
        const { signal } = checkOptions(options);
        return this.#change("DELETE", `tokens/${escape(name)}`, undefined, signal);
    }

    /** Returns what the node `by` has done to values, files, tasks and claims, the oldest first. */
    async changes(
        by: string,
        options: With<{ since?: Date; limit?: number }> = {},
    ): Promise<models.Changes> {
        const { since, limit, signal } = checkOptions(options, "since", "limit");
        const query = { since_ms: since?.getTime(), limit };
        const found = await this.#read<Wire["MadeChanges"]>(`changes/${escape(by)}`, query, {
            signal,
        });
        return { ...found, changes: found.changes.map((it) => ({ ...it, name: decode(it.name) })) };
    }

    /** Cuts a member off and hides what it did. Returns false if it was frozen already. */
    async freeze(node: string, options: FreezeOptions = {}): Promise<boolean> {
        checkOptions(options, "key");
        return this.#setFrozen(node, true, options);
    }

    /** Takes back `freeze`. Returns false if the member was not frozen. */
    async unfreeze(node: string, options: FreezeOptions = {}): Promise<boolean> {
        checkOptions(options, "key");
        return this.#setFrozen(node, false, options);
    }

    async #setFrozen(
        node: string,
        frozen: boolean,
        { key, signal }: FreezeOptions,
    ): Promise<boolean> {
        const path = `freezes/${escape(node)}`;
        return (await this.#change<Wire["Frozen"]>("POST", path, { frozen, key }, signal)).new;
    }
}
