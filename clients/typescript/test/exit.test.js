// What happens to the leases of a program that gets a signal, exits or crashes.

import { assert, eventually, scenario } from "./fixtures.js";

/** A program that runs `work` with a claim and a task, while two further requests wait for one. */
const holding = (work) => `
  const [mesh, long] = [await connect("w"), { ttl: "1h" }];
  const work = async () => { ${work} };
  const options = { ...long, concurrency: 3, untilEmpty: true };
  await mesh.claim("job", () => mesh.work("q", work, options), { ...long, lock: true });
`;
const SLEEPS = holding("ready(); await sleep(1e6);");

/** Runs a program, sends it `signal`, and checks its status, its task, and that nothing is held. */
function ending(name, code, { signal, status = signal, task = ["waiting", 0], error, claims = 0 }) {
    scenario(name, 1, async ({ ada, mesh }) => {
        await mesh.addTask("q", "x", { id: "a", attempts: 1 });
        const worker = await ada.program(code, { detached: true });
        if (signal) worker.kill(signal);
        worker.stdin.end();
        assert.equal(await worker.ended, status);
        const found = await mesh.task("q", "a");
        assert.deepEqual(
            [found.state, found.attempts, (await mesh.claims()).length],
            [...task, claims],
        );
        if (error) assert.match(found.error, error);
        else assert.equal(await worker.errors, "");
        await eventually(async () => (await mesh.find()).agents.every((it) => it.state === "gone"));
    });
}

for (const signal of ["SIGTERM", "SIGINT", "SIGHUP"]) {
    ending(`${signal} gives all back and keeps the exit status`, SLEEPS, { signal });
}

ending(
    "a signal during a blocking call takes effect after it",
    holding(`ready(); execFileSync("cat", { stdio: "inherit" }); await sleep(1e6);`),
    { signal: "SIGTERM" },
);

ending(
    "Ctrl-C, which also fails a subprocess, costs no attempt",
    holding(`ready(); execFileSync("sh", ["-c", "kill -INT $PPID $$"]);`),
    { status: "SIGINT" },
);

ending(
    "an exit from the handler of the program costs no attempt",
    `process.once("SIGTERM", () => process.exit(7));${SLEEPS}`,
    { signal: "SIGTERM", status: 7 },
);

ending(
    "a later handler can finish the task",
    holding(
        `await new Promise((go) => { process.once("SIGTERM", go); ready(); }); await sleep(300);`,
    ) + `await mesh.close(); process.exitCode = process.listenerCount("SIGTERM");`,
    { signal: "SIGTERM", status: 0, task: ["done", 1] },
);

ending(
    "a library that acts only as the last listener still ends the process",
    `const last = () => {
    if (process.listenerCount("SIGTERM") === 1) process.off("SIGTERM", last).kill(process.pid);
  };
  process.on("SIGTERM", last);
  await (await connect()).claim("job", () => sleep(1e6, ready()), { ttl: "1h" });`,
    { signal: "SIGTERM", claims: 1 },
);

ending(
    "a signal leaves a claim to a subprocess that goes on",
    holding(`spawn("cat"); ready(); await sleep(1e6);`),
    { signal: "SIGTERM", claims: 1 },
);

ending("a program ends without `close`, and detaches", `await connect("w"); ready();`, {
    status: 0,
});

ending("an exit in a task costs an attempt", holding("ready(); process.exit(0);"), {
    status: 0,
    task: ["failed", 1],
    error: /process\.exit\(0\)/,
});

ending(
    "a crash beside a task costs an attempt",
    holding(`ready(); Promise.reject(new RangeError("why")); await sleep(1e6);`),
    { status: 1, task: ["failed", 1], error: /^RangeError: why/ },
);

ending(
    "the end of a child or a thread leaves what its parent holds",
    holding(`
    const { Worker } = await import("node:worker_threads");
    const code = 'import("${import.meta.resolve("knhk-mesh")}").then((it) => it.connect("child"))';
    execFileSync(process.execPath, ["-e", code]);
    await new Promise((go) => new Worker(code, { eval: true }).on("exit", go));
    ready();
  `),
    { status: 0, task: ["done", 1] },
);
