// How the client recognises the placeholder for a task that a damaged disk has lost.

import assert from "node:assert/strict";
import { test } from "node:test";
import { isLost } from "../dist/models.js";

test("a placeholder is known by its field, and not by its error", () => {
    assert.ok(isLost({ lost: true, error: "other words" }));
    assert.ok(!isLost({ error: "it was lost with a damaged disk, says a worker" }));
    assert.ok(!isLost({ error: null }));
});
