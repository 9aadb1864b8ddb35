// The tasks of one key are a conversation, which has a last result and can be stopped or deleted.

import { GiveUp, Lost, NewTask, RetryLater, WaitingForSubtasks } from "knhk-mesh";
import { aborted, assert, fails, range, scenario } from "./fixtures.js";

const idsOf = (tasks) => tasks.map((it) => it.id);

scenario("a turn gets the last result of its key at each start", 1, async ({ mesh }) => {
    async function handler({ value, checkpoint, previous }) {
        const history = (await previous()) ?? [];
        history.push(value);
        assert.notDeepEqual(await previous(), history);
        if (value === "refused") throw new GiveUp("no");
        if (checkpoint === undefined) throw new RetryLater(0, { checkpoint: 1 });
        return history;
    }

    const long = "x".repeat(100_000);
    const turn = (key, text) => mesh.submit("q", text, { key, attempts: 1 });
    for (const text of ["hello", long, "refused"]) await turn("a", text);
    const [last, other] = [await turn("a", "bye"), await turn("b", "hi")];
    const keyless = await turn(undefined, "");
    await mesh.work("q", handler, { untilEmpty: true, concurrency: 4, onError() {} });

    assert.deepEqual(await last.result(), ["hello", long, "bye"]);
    assert.deepEqual(await other.result(), ["hi"]);
    await fails(keyless.result(), /key/);
});

scenario("tasks are listed, cancelled and forgotten by key or prefix", 1, async ({ mesh }) => {
    const ids = range(600).map((it) => `t${it}`);
    const tasks = ids.map((id, at) => new NewTask("", { id, key: `acme/${at % 2}` }));
    await mesh.addTasks("q", [...tasks, new NewTask("", { id: "other", key: "acme*" })]);
    const [even, odd] = [0, 1].map((rest) => ids.filter((_, at) => at % 2 === rest));

    assert.deepEqual(idsOf(await mesh.tasks("q", { keyPrefix: "acme/" })), [...even, ...odd]);
    assert.deepEqual(idsOf(await mesh.tasks("q", { key: "acme*" })), ["other"]);
    assert.equal(await mesh.cancelTasks("q", { key: "acme/1" }), 300);
    assert.deepEqual(idsOf(await mesh.tasks("q", { keyPrefix: "a", state: "cancelled" })), odd);

    for (const call of [mesh.tasks, mesh.cancelTasks, mesh.forget]) {
        await fails(call.call(mesh, "q", { keyPrefix: "" }), "usage");
        await fails(call.call(mesh, "q", { key: undefined }), TypeError);
    }
    await fails(mesh.cancelTasks("q", {}), TypeError);
    await fails(mesh.forget("q"), TypeError);

    assert.equal(await mesh.forget("q", [...odd, "unknown"]), 300);
    assert.equal(await mesh.forget("q", { keyPrefix: "acme/" }), 300);
    assert.deepEqual(idsOf(await mesh.tasks("q")), ["other"]);
});

scenario("another program stops a turn, or forgets its tree", 1, async ({ ada, mesh }) => {
    const other = await ada.connect("other");
    const { id } = await mesh.submit("q", "");
    await other.future("q", id).cancel();
    await fails(other.future("q", id).result(), "cancelled");

    await mesh.submit("q", "", { id: "turn", key: "k" });
    const next = await mesh.submit("q", "", { key: "k" });
    const turn = ({ subtasks }) => subtasks("tools", ["prompt"]);
    await assert.rejects(mesh.take("q", turn), WaitingForSubtasks);
    async function tool({ signal }) {
        assert.equal(await other.forget("q", "turn"), 1);
        await aborted(signal);
    }
    await fails(mesh.take("tools", tool), Lost);

    assert.deepEqual(await mesh.tasks("tools"), []);
    await fails(mesh.future("q", "turn").result(), "not_found");
    assert.equal(await mesh.take("q", (task) => task.id), next.id);
});
