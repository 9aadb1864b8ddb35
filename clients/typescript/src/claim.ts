// Claims and reserved paths. A claim is lost when the leader says so, or when only a fifth of its
// time is left.

import { perform, type Action } from "./actions.js";
import { escape, type Wire } from "./data.js";
import { hasCode, Lost, MeshError, TRANSIENT } from "./errors.js";
import type { Duty } from "./keeper-messages.js";
import { DOUBTFUL, Lease, type Claim } from "./lease.js";
import type { PathSet } from "./paths.js";
import type { Session } from "./session.js";
import {
    ignore,
    moment,
    ms,
    now,
    RETRY,
    sleep,
    TIMEOUT,
    type Abortable,
    type Duration,
} from "./time.js";

export interface HoldOptions extends Abortable {
    /** If the program dies, others wait for so long. The default is 30 s. */
    ttl?: Duration;
    /** How long to wait while somebody else holds it. The default is 0. */
    wait?: Duration;
}

export interface ClaimOptions extends HoldOptions {
    /** Frees the claim at the end of the work, and does not mark it as done. */
    lock?: boolean;
    /** How long the claim stays done. The default is 30 days. */
    doneFor?: Duration;
}

export class ClaimLease extends Lease {
    readonly #wait: number;
    readonly #doneFor: number | undefined;
    #hasWarned = false;

    /**
     * With `paths`, it is a reservation, and `name` is that of their project. `others` has the same
     * files in further projects, which are held under the same nonce.
     */
    constructor(
        session: Session,
        private readonly name: string,
        private readonly options: ClaimOptions,
        private readonly paths?: string[],
        private readonly others: readonly PathSet[] = [],
    ) {
        super(session, ms(options.ttl ?? 30_000), options.signal);
        this.#wait = ms(options.wait ?? 0);
        this.#doneFor = ms(options.doneFor);
    }

    run<T>(work: (claim: Claim) => T | Promise<T>): Promise<T> {
        if (typeof work !== "function")
            throw new TypeError("the second argument must be a function");
        const complete = (): Action | undefined =>
            this.options.lock ? undefined : this.#action("done");
        return this.hold(() => work(this), complete);
    }

    #action(action: string, name = this.name, paths = this.paths): Action {
        return {
            method: "POST",
            path: `${this.paths ? "reservations" : "claims"}/${escape(name)}`,
            query: { done_for_ms: this.#doneFor },
            json: { action, nonce: this.nonce, ttl_ms: this.ttl, paths },
        };
    }

    protected async take(): Promise<void> {
        let undecided: MeshError | undefined;
        for (let lateGrants = 0, began = now(); lateGrants <= 3;) {
            try {
                this.renewedAt = moment();
                await this.#takeAll();
                if (this.timeLeft > this.ttl / 2) return;
                // The answer may have waited for an event loop that was blocked.
                lateGrants++;
            } catch (error) {
                const waited = now() - began;
                const isAwaited = hasCode(error, "taken") && waited < this.#wait;
                const mayPass =
                    hasCode(error, ...TRANSIENT) && waited < Math.max(this.#wait, TIMEOUT);
                if (error instanceof MeshError && DOUBTFUL.includes(error.code)) undecided = error;
                if (!isAwaited && !mayPass) {
                    // `busy` says that there is nothing to release, but an earlier try may hold it.
                    throw undecided && hasCode(error, "busy") ? undecided : error;
                }
                await sleep(RETRY, this.caller);
            }
        }
        throw new MeshError("timeout", "the claim was granted too late", "choose a longer ttl");
    }

    /** The own project comes last, and gives the fence. */
    async #takeAll(): Promise<void> {
        try {
            for (const { path, query, json } of [...this.#inOthers("take"), this.#action("take")]) {
                const request = { query, json, signal: this.caller };
                this.fence =
                    (await this.client.ask<Wire["Acted"]>("POST", path, request)).fence ?? 0;
            }
        } catch (error) {
            // Two callers that wait with a part each would block each other.
            for (const it of this.#inOthers("release"))
                await perform(this.client, it).catch(ignore);
            throw error;
        }
    }

    #inOthers(action: string): Action[] {
        return this.others.map(({ project, paths }) => this.#action(action, project, paths));
    }

    protected renewal(): Duty {
        const { keeperId: id, ttl, fence, renewedAt: at } = this;
        const action = { ...this.#action("renew"), requires: this.#inOthers("renew") };
        return { kind: "claim", id, session: this.session.id, ttl, at, action, fence };
    }

    protected release(): Action {
        // In a chain, a release that is refused does not keep the later ones from being sent.
        const releases = [...this.#inOthers("release"), this.#action("release")];
        return releases.reduce((earlier, it) => ({ ...it, before: [earlier] }));
    }

    protected hasExpired(): boolean {
        return this.timeLeft <= this.ttl / 5;
    }

    protected override noteFailure(code: string, message: string): void {
        // Otherwise the program would learn only that its claim is lost.
        if (code !== "older_node" || this.#hasWarned) return;
        this.#hasWarned = true;
        this.client.warn(`the claim ${this.name} cannot be renewed: ${message}`);
    }

    protected lostError(): Lost {
        const help = "somebody else may do the work now, and `knhk-mesh claims` shows who";
        return new Lost("lost", `the claim ${this.name} could not be renewed`, help);
    }
}
