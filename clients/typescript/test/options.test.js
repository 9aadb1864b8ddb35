// Mistakes in a call that only a type checker would otherwise find.

import { NewTask } from "knhk-mesh";
import { assert, fails, nothing, scenario } from "./fixtures.js";

const typeError = (message) => ({ name: "TypeError", message });

scenario("every method refuses an unknown option", 1, async ({ mesh }) => {
    // `length` does not count an argument that has a default.
    const defaults = { items: "", watch: "", files: "", claims: "", setState: "", incr: 1 };
    for (const name of Object.getOwnPropertyNames(Object.getPrototypeOf(mesh))) {
        if (name === "constructor" || name === "close") continue;
        const given = Array(mesh[name].length).fill("x");
        if (name in defaults) given.push(defaults[name]);
        const call = async () => (await mesh[name](...given, { tll: 1 }))?.next?.();
        await assert.rejects(call, typeError(/no option tll, only .*signal$/), name);
    }
    assert.deepEqual([await mesh.items(), await mesh.queues()], [[], []]);
});

scenario("the error names the valid options", 1, async ({ mesh }) => {
    await fails(mesh.receive({ timeout: 500 }), typeError(/timeout, only wait, signal$/));
    await fails(mesh.take("q", nothing, { concurrency: 2 }), typeError(/no option concurrency/));
    await fails((await mesh.watch()).next({ wait: 1 }), typeError(/wait, only signal$/));
    assert.throws(() => new NewTask("x", { name: "a" }), typeError(/name, only id, after/));
    for (const options of ["1s", 500, null, [], AbortSignal.abort()])
        await fails(mesh.set("k", 1, options), typeError(/an object: { ttl, signal }/));
    await fails(mesh.items({ prefix: "k" }), typeError(/prefix cannot be an object/));
});

scenario("an object that looks like a task needs NewTask", 1, async ({ mesh }) => {
    const [task, post] = [
        { id: "a", body: "x" },
        { id: 1, title: "t", body: "x" },
    ];
    await fails(mesh.addTasks("q", ["first", task]), typeError(/new NewTask\(body, { id }\)/));
    assert.deepEqual(await mesh.queues(), []);
    const ids = await mesh.addTasks("q", [new NewTask("x", { id: "a" }), new NewTask(task), post]);
    const bodies = await Promise.all(ids.map(async (id) => (await mesh.task("q", id)).body));
    assert.deepEqual([ids[0], ...bodies], ["a", "x", JSON.stringify(task), JSON.stringify(post)]);
});

scenario("an undefined option of a NewTask keeps the common one", 1, async ({ mesh }) => {
    const tasks = [undefined, 2].map((attempts) => new NewTask("x", { attempts }));
    await mesh.addTasks("q", tasks, { attempts: 1 });
    const limits = (await mesh.tasks("q")).map((task) => task.max_attempts);
    assert.deepEqual(limits, [1, 2]);
});
