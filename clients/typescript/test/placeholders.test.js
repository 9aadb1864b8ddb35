// How the client recognises the placeholder for a task that a damaged disk has lost.

import assert from "node:assert/strict";
import { test } from "node:test";
import { isLost } from "../dist/models.js";

test("a placeholder is known by its field, or by the error of release 0.1.5", () => {
    const released = "it was lost with a damaged disk; add it again with all its options";
    assert.ok(isLost({ lost: true, error: "other words" }));
    assert.ok(isLost({ error: released }));
    assert.ok(!isLost({ error: "a task that it may depend on was lost with a damaged disk" }));
    assert.ok(!isLost({ error: null }));
    assert.ok(!isLost({ error: released, fence: 7 }));
});
