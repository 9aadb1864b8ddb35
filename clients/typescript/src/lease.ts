// What claims and attempts share: being held during some work, and ending whatever happens.

import { perform, type Action } from "./actions.js";
import type { Client } from "./client.js";
import { nonce } from "./data.js";
import { closed, FINAL, hasCode, MeshError, STOPPING, type Lost } from "./errors.js";
import { yieldToSignals, type Stop } from "./exit.js";
import type { Duty, FromKeeper } from "./keeper-messages.js";
import { catchUp, listeners, nextId, tellKeeper } from "./keeper.js";
import type { Fence } from "./models.js";
import type { Held, Session } from "./session.js";
import { abortable, moment, now, onAbort, RETRY, sleep, sleepInBackground } from "./time.js";
import { timeLeft, type Moment } from "./time.js";
import { every } from "./timers.js";

/** After these errors of a request to take, it is unknown whether it had its effect. */
export const DOUBTFUL = ["no_majority", "timeout", ...STOPPING];

/** A claim, some paths or a task that this program holds. */
export interface Claim {
    /** Greater than the fences of all earlier holders, so that a resource can refuse those. */
    readonly fence: Fence;
    /** Aborts when the work has to stop. Pass it to `fetch`, `spawn` and the like. */
    readonly signal: AbortSignal;
    /** Whether the work has to stop. Unlike `signal`, this is also current in a blocked loop. */
    readonly lost: boolean;
    /** Throws if the work has to stop: `Lost`, or the reason of the caller's signal. */
    readonly check: () => void;
}

export abstract class Lease implements Claim, Held {
    fence: Fence = 0;
    isGranted = false;
    /** Whether the keeper has ended the lease at the node. */
    protected isRevoked = false;
    protected readonly client: Client;
    protected readonly keeperId = nextId();
    protected nonce = nonce();
    protected renewedAt: Moment = moment();
    /** What marks the work as done, once that is decided. */
    protected completion: Action | undefined;
    #controller: AbortController | undefined;
    #stopped: { reason: unknown } | undefined;
    #isLost = false;
    #isOver = false;
    #isWorking = false;
    #stopChecking: (() => void) | undefined;

    constructor(
        protected readonly session: Session,
        protected readonly ttl: number,
        /** The signal of the caller. */
        protected readonly caller: AbortSignal | undefined,
    ) {
        this.client = session.client;
    }

    /** Gets the lease from the node. */
    protected abstract take(): Promise<void>;
    protected abstract renewal(): Duty;
    /** What gives the lease back, also if it is unknown whether it was granted. */
    protected abstract release(): Action;
    protected abstract hasExpired(): boolean;
    protected abstract lostError(): Lost;
    /** Is told of a failed renewal or completion, before that is repeated. */
    protected noteFailure?(code: string, message: string): void;
    /** Is told why the work or its completion has failed. */
    protected noteError?(error: unknown): void;

    /** Sends the completion or the release once. */
    protected send(action: Action): Promise<unknown> {
        return perform(this.client, action);
    }

    get signal(): AbortSignal {
        // Most work needs none, and it costs more than the rest of a lease.
        this.#controller ??= new AbortController();
        if (this.#stopped) this.#controller.abort(this.#stopped.reason);
        return this.#controller.signal;
    }

    get lost(): boolean {
        return this.isLost() || this.#stopped !== undefined || this.#isOver;
    }

    readonly check = (): void => {
        if (this.lost) throw this.#stopped ? this.#stopped.reason : this.lostError();
    };

    protected get timeLeft(): number {
        return timeLeft(this.ttl, this.renewedAt);
    }

    protected isLost(): boolean {
        if (this.#isLost || this.#isOver) return this.#isLost;
        catchUp();
        if (this.hasExpired()) this.lose();
        return this.#isLost;
    }

    protected lose(): void {
        this.#isLost = true;
        tellKeeper({ kind: "drop", id: this.keeperId });
        this.#interrupt(this.lostError());
    }

    #interrupt(reason: unknown): void {
        this.#stopped ??= { reason };
        this.#controller?.abort(this.#stopped.reason);
    }

    #hear(message: FromKeeper): void {
        if (message.kind === "renewed") this.renewedAt = message.at;
        if (message.kind === "revoked" && !this.completion) {
            this.isRevoked = true;
            // Until the grant, the keeper has to go on guarding the request.
            if (this.isGranted) this.lose();
        }
        if (message.kind !== "failed") return;
        if (message.code !== "lost" && message.code !== "not_found") {
            this.noteFailure?.(message.code, message.message);
        } else if (!this.completion) {
            // A renewal also fails if it arrives just after the completion.
            this.lose();
        }
    }

    /** Holds the lease during `work`. Then it sends what `complete` returns, or else releases. */
    protected async hold<T>(
        work: () => T | Promise<T>,
        complete: (value: T) => Action | undefined,
    ): Promise<T> {
        await this.#acquire();
        const stopListening = onAbort(this.caller, () => this.#interrupt(this.caller?.reason));
        let value;
        try {
            this.caller?.throwIfAborted();
            this.#isWorking = true;
            value = await work();
            // Work that was told to stop may have returned early.
            this.check();
            this.completion = complete(value);
        } catch (error) {
            await yieldToSignals();
            this.isLost();
            const cause = this.#stopped ? this.#stopped.reason : error;
            if (this.#isWorking) this.noteError?.(cause);
            await this.#giveBack();
            throw cause;
        } finally {
            this.#isWorking = false;
            stopListening();
        }
        // An abort ends only the wait, and the completion is still delivered.
        await (this.completion ? abortable(this.#complete(), this.caller) : this.#giveBack());
        return value;
    }

    async #acquire(): Promise<void> {
        this.caller?.throwIfAborted();
        this.session.useKeeper();
        this.session.leases.set(this.keeperId, this);
        listeners.set(this.keeperId, (message) => this.#hear(message));
        try {
            await this.take();
            this.client.closing.throwIfAborted();
        } catch (error) {
            if (error instanceof MeshError && !DOUBTFUL.includes(error.code)) this.#forget();
            else void this.#releaseLater();
            throw error;
        }
        this.isGranted = true;
        tellKeeper(this.renewal());
        this.#stopChecking = every(Math.min(RETRY, this.ttl / 20), () => this.isLost());
    }

    async #complete(): Promise<void> {
        try {
            while (this.completion && !this.isLost()) {
                try {
                    await this.send(this.completion);
                    return this.#forget();
                } catch (error) {
                    if (hasCode(error, "lost", "not_found")) break;
                    if (!(error instanceof MeshError) || FINAL.includes(error.code)) throw error;
                    this.noteFailure?.(error.code, error.message);
                }
                await sleep(RETRY);
            }
            throw this.lostError();
        } catch (error) {
            // A session that is closed meanwhile has handed the completion to the keeper.
            this.client.closing.throwIfAborted();
            this.noteError?.(error);
            this.completion = undefined;
            await this.#giveBack();
            throw error;
        }
    }

    /** Releases the lease. If that fails, it is repeated in the background. */
    async #giveBack(): Promise<void> {
        this.#endRenewal();
        if (!(await this.#tryRelease())) void this.#releaseLater();
    }

    async #tryRelease(): Promise<boolean> {
        try {
            if (!this.client.closing.aborted) await this.send(this.release());
        } catch (error) {
            if (!hasCode(error, "lost", "not_found", ...FINAL)) return false;
        }
        this.#forget();
        return true;
    }

    async #releaseLater(): Promise<void> {
        this.#endRenewal();
        // The node may still be working on a request to take.
        for (const expires = now() + this.ttl; now() < expires;) {
            await sleepInBackground(RETRY / 2);
            if (await this.#tryRelease()) return;
        }
        this.#forget();
    }

    #endRenewal(): void {
        if (this.#isOver) return;
        this.#isOver = true;
        this.#stopChecking?.();
        listeners.delete(this.keeperId);
        tellKeeper({ kind: "drop", id: this.keeperId });
    }

    #forget(): void {
        this.#endRenewal();
        this.session.leases.delete(this.keeperId);
    }

    stop({ fault, keepsClaims }: Stop): Action | undefined {
        if (fault !== undefined && this.#isWorking) this.noteError?.(fault);
        const isKept = keepsClaims && this.#isWorking && this.renewal().kind === "claim";
        this.#isWorking = false;
        this.#forget();
        if (!this.completion) this.#interrupt(closed());
        return isKept ? undefined : (this.completion ?? this.release());
    }
}
