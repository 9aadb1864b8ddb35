// On each way through the mesh, a random value arrives as the README says, or is refused with the
// name of its field.

import { inspect } from "node:util";
import { asBytes, RetryLater } from "knhk-mesh";
import { assert, nothing, scenario } from "./fixtures.js";
import { randomValues, SEED } from "./random-values.js";

const MAX_VALUE_BYTES = 64_000;

/** Declares a test. `prepare` returns a function that sends one value, and returns what arrives. */
function property(name, prepare, applies = () => true) {
    scenario(`${name} (VALUES_SEED=${SEED})`, 1, async ({ ada }) => {
        const send = await prepare(await ada.connect("agent"));
        for (const [number, value] of randomValues().filter(applies).entries()) {
            const what = `value ${number}: ${inspect(value.sent, { maxStringLength: 40 })}`;
            const sending = send(value, `v${number}`);
            if (value.refusal === undefined) assert.deepEqual(await sending, value.arrives, what);
            else await assert.rejects(sending, (it) => it.message.includes(value.refusal), what);
        }
        assert.deepEqual(ada.warnings, []);
    });
}

const isBytes = ({ sent }) => sent instanceof Uint8Array;
const fitsValue = ({ arrives }) =>
    inspect(arrives, { depth: 9, maxStringLength: null }).length < MAX_VALUE_BYTES;

/** What a reader makes of a value without a media type, if it knows which kind was sent. */
function fromUntyped(data, value) {
    if (isBytes(value)) return asBytes(data);
    if (typeof value.sent === "string") return data;
    return JSON.parse(data, (_, it, { source = "" }) =>
        /^-?\d{16,}$/.test(source) && BigInt(source) !== BigInt(it) ? BigInt(source) : it,
    );
}

property("an argument arrives equal, or is refused", (mesh) => async ({ sent }) => {
    await mesh.submit("q", sent);
    let argument;
    await mesh.take("q", (task) => void (argument = task.value));
    return argument;
});

property("so does a result", (mesh) => async ({ sent }, queue) => {
    const future = await mesh.submit(queue, "", { attempts: 1 });
    await mesh.take(queue, () => sent).catch(nothing);
    return future.result();
});

property("so does a checkpoint, in its own attempt and the next", (mesh) => async (value, id) => {
    await mesh.addTask("q", "", { id, attempts: 1 });
    const seen = [];
    async function save(task) {
        await task.saveCheckpoint(value.sent);
        seen.push(task.checkpoint);
        throw new RetryLater(0);
    }
    await mesh.take("q", save).catch((error) => {
        if (!(error instanceof RetryLater)) throw error;
    });
    await mesh.take("q", (task) => void seen.push(task.checkpoint));
    assert.deepEqual(seen[0], seen[1]);
    return seen[1];
});

property(
    "so does the value of an update with json",
    (mesh) =>
        async ({ sent }, key) => {
            const returned = await mesh.update(key, () => sent, { json: true });
            let next;
            await mesh.update(key, (value) => (next = value), { json: true });
            assert.deepEqual(returned, next);
            return next;
        },
    // In JSON, half of a character is escaped.
    (value) => !isBytes(value) && !value.isText && fitsValue(value),
);

scenario("an update without json takes only texts and bytes", 1, async ({ mesh }) => {
    for (const [number, value] of randomValues().filter(fitsValue).entries()) {
        const updating = mesh.update(`v${number}`, () => value.sent);
        if (isBytes(value) || (typeof value.sent === "string" && !value.refusal)) {
            await updating;
            assert.deepEqual(await mesh.getBytes(`v${number}`), asBytes(value.arrives));
        } else {
            await assert.rejects(updating, TypeError);
            assert.equal(await mesh.get(`v${number}`), undefined);
        }
    }
});

const UNTYPED = {
    "a value": async (mesh, sent) => mesh.set("k", sent).then(() => mesh.get("k")),
    "a message": async (mesh, sent) => {
        await mesh.send("agent", sent);
        return (await mesh.receive()).message;
    },
    "the body and the result of a raw task": async (mesh, sent) => {
        const id = await mesh.addTask("q", sent);
        await mesh.take("q", () => sent);
        const { body, result } = await mesh.task("q", id);
        assert.deepEqual(body, result);
        return result;
    },
};
for (const [name, send] of Object.entries(UNTYPED)) {
    property(
        `the same JSON is written for ${name}`,
        (mesh) => async (value) => fromUntyped(await send(mesh, value.sent), value),
        // There, a typed array stands for its bytes.
        (value) => !value.isView && fitsValue(value),
    );
}
