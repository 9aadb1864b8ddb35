// The shared memory between the program's thread and the keeper.

import assert from "node:assert/strict";
import { test } from "node:test";
import { Slots } from "../dist/keeper-slots.js";

const terms = { session: 7, ttl: 30_000, at: [0.125, 1.8e12], path: "attempts/q" };
const asking = {
    nonce: 2 ** 53 - 1,
    worker: 5,
    untilEmpty: true,
    authors: "ä\n,b",
    also: "r,s",
    endsWithProcess: true,
};
const duty = (id, more) => ({ kind: "take", id, ...terms, ...asking, ...more });
const attempt = (id, fence) => ({ kind: "attempt", id, ...terms, fence });

test("a duty is either withdrawn or collected, and each collection is requested once", () => {
    const program = new Slots();
    const keeper = new Slots(program.memory);
    assert(program.offer(duty(1, { authors: "x".repeat(500) })) && program.needsRequest());
    assert(program.withdraw(1));
    assert(program.offer(duty(2)) && !program.needsRequest());
    assert.deepEqual([...keeper.collect(), ...keeper.collect()], [duty(2)]);
    assert(!program.withdraw(2) && program.needsRequest());
});

test("a duty that is urgent or does not fit is refused, and harms no other", () => {
    const slots = new Slots();
    for (const more of [{ ttl: 100 }, attempt(1, 2n ** 60n), { authors: "ä".repeat(600) }])
        assert(!slots.offer(duty(1, more)));
    const offered = Array.from({ length: 1000 }, (_, id) =>
        id % 2 ? duty(id) : attempt(id, 2 ** 53 - 1 - id),
    ).filter((it) => slots.offer(it));
    assert(offered.length < 1000);
    assert.deepEqual(new Set(slots.collect()), new Set(offered));
});
