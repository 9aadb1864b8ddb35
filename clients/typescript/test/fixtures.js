// Real nodes for the tests, each in a home folder of its own. KNHK_MESH_BIN names the binary.

import assert from "node:assert/strict";
import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import * as fs from "node:fs";
import { dirname, resolve } from "node:path";
import { text } from "node:stream/consumers";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { fileURLToPath } from "node:url";
import { connect, MeshError } from "knhk-mesh";

export { assert, sleep };
export const PACKAGE = fileURLToPath(new URL("..", import.meta.url));
export const BINARY = resolve(
    PACKAGE,
    "../..",
    process.env.KNHK_MESH_BIN || "target/debug/knhk-mesh",
);
/** How long a test waits for an event. This is generous, because machines may be busy. */
export const PATIENCE = 120_000;
/** How much of each node's log a failed test prints. */
const LOG_LINES = 30;
const WATCHDOG = resolve(PACKAGE, "../checks/watchdog.sh");
const BIND = ["--bind", "127.0.0.1:0"];
const PRELUDE = `
  import { execFileSync, spawn } from "node:child_process";
  import { writeSync } from "node:fs";
  import { setTimeout as sleep } from "node:timers/promises";
  import { connect } from ${JSON.stringify(import.meta.resolve("knhk-mesh"))};
  const ready = () => writeSync(1, "ready\\n");
`;

class Machine {
    home = fs.mkdtempSync("/tmp/knhk-");
    dataDir = `${this.home}/.local/share/knhk-mesh`;
    env = {
        PATH: `${this.home}/bin:${process.env.PATH}`,
        HOME: this.home,
        XDG_RUNTIME_DIR: this.home,
        KNHK_MESH_BIND: "127.0.0.1:0",
    };
    /** What the clients of this machine have warned of. */
    warnings = [];
    #processes = [];
    #meshes = [];
    #watchdog = spawn("sh", [WATCHDOG, this.home], {
        detached: true,
        stdio: ["pipe", "ignore", "ignore"],
    });
    #watchdogEnded = once(this.#watchdog, "exit");
    /** The standard error of the commands that a test spawns. */
    #errors = fs.openSync(`${this.home}/commands.log`, "a");

    constructor() {
        fs.mkdirSync(`${this.home}/bin`);
        fs.symlinkSync(BINARY, `${this.home}/bin/knhk-mesh`);
    }

    /** Runs `knhk-mesh` to its end. */
    attempt(...words) {
        return new Promise((done) => {
            execFile(BINARY, words, { env: this.env, cwd: this.home }, (error, stdout, stderr) =>
                done({ code: error?.code ?? 0, stdout, stderr }),
            ).stdin.end();
        });
    }

    async run(...words) {
        const { code, stdout, stderr } = await this.attempt(...words);
        assert.equal(code, 0, stderr);
        return stdout;
    }

    async json(...words) {
        return JSON.parse(await this.run("-o", "json", ...words));
    }

    /** Starts a command, which runs until the end of the test at the latest. */
    spawn(words, { command = BINARY, ...options } = {}) {
        const child = spawn(command, words, {
            env: this.env,
            cwd: this.home,
            stdio: ["ignore", "ignore", this.#errors],
            ...options,
        });
        child.ended = once(child, "exit").then(([code, signal]) => code ?? signal);
        this.#processes.push(child);
        return child;
    }

    /** Runs `up` or `join` as `--detach` does, but as a child, whose exit status is known. */
    async start(...words) {
        const node = this.spawn([...words, "-o", "json"], {
            env: { ...this.env, KNHK_MESH_LOG: "text" },
            stdio: ["ignore", "pipe", this.#errors],
            // The kernel may send SIGHUP to the whole process group of a paused node.
            detached: true,
        });
        const failed = node.ended.then((status) => assert.fail(`the node ended with ${status}`));
        await Promise.race([once(node.stdout, "data"), failed]);
    }

    /** The exit status of each process, and the end of each log. */
    describe() {
        const lines = [`the machine ${this.home}`];
        for (const { spawnargs, pid, exitCode, signalCode } of this.#processes) {
            const status = exitCode ?? signalCode;
            const state = status === null ? "running" : `exit status ${status}`;
            lines.push(`\`${spawnargs[1]}\`, process ${pid}: ${state}`);
        }

        const links = `${this.home}/knhk-mesh`;
        for (const link of fs.existsSync(links) ? fs.readdirSync(links) : []) {
            const pid = Number(link.match(/node-(\d+)\.sock/)?.[1]);
            if (!pid || this.#processes.some((it) => it.pid === pid)) continue;
            const state = fs.existsSync(`/proc/${pid}/exe`) ? "running" : "ended, status unknown";
            lines.push(`detached node, process ${pid}: ${state}`);
        }

        for (const log of [`${this.home}/commands.log`, `${this.dataDir}/log`]) {
            if (!fs.existsSync(log)) continue;
            const end = fs.readFileSync(log, "utf8").split("\n").slice(-LOG_LINES);
            lines.push(`the end of ${log}:`, ...end);
        }
        return lines.join("\n");
    }

    /** Starts JavaScript code, and returns its process when it has called `ready`. */
    async program(code, options) {
        const words = ["--input-type=module", "--eval", PRELUDE + code];
        const child = this.spawn(words, { command: process.execPath, stdio: "pipe", ...options });
        child.errors = text(child.stderr);
        const first = await Promise.race([once(child.stdout, "data"), child.errors]);
        assert.equal(String(first), "ready\n");
        return child;
    }

    async connect(agent, options) {
        const onWarning = (it) => this.warnings.push(it);
        const mesh = await connect(agent, { dataDir: this.dataDir, onWarning, ...options });
        this.#meshes.push(mesh);
        return mesh;
    }

    hasWarned(words) {
        return this.warnings.filter((it) => it.includes(words)).length;
    }

    #pid() {
        return fs
            .readdirSync(`${this.home}/knhk-mesh`)
            .join()
            .match(/node-(\d+)\.sock/)[1];
    }

    signal(name) {
        process.kill(Number(this.#pid()), name);
    }

    /** Stops the node during `work`, which begins when the signal has reached all of its threads. */
    async paused(work) {
        const pid = this.#pid();
        this.signal("SIGSTOP");
        try {
            const isStopped = (id) =>
                fs.readFileSync(`/proc/${pid}/task/${id}/stat`).includes(") T ");
            await eventually(() => fs.readdirSync(`/proc/${pid}/task`).every(isStopped));
            return await work();
        } finally {
            if (fs.existsSync(`/proc/${pid}`)) process.kill(Number(pid), "SIGCONT");
        }
    }

    async up(name, ...words) {
        await this.start("up", "--name", name, ...BIND, ...words);
        return this;
    }

    async join(invitation, name) {
        await this.start("join", invitation, "--name", name, ...BIND);
        return this;
    }

    async close() {
        await Promise.allSettled(this.#meshes.map((it) => it.close()));
        for (const child of this.#processes) child.kill("SIGKILL");
        await Promise.all(this.#processes.map((it) => it.ended));
        await this.attempt("down");
        this.#watchdog.stdin.end();
        await this.#watchdogEnded;
        fs.closeSync(this.#errors);
        fs.rmSync(this.home, { recursive: true, maxRetries: 5 });
    }
}

/**
 * Declares a test. `machine()` returns a machine without a node. With `nodes` of 1 or 2, `ada` has
 * founded a mesh and `bob` has joined it, and `mesh` is a client of ada without an agent.
 */
export function scenario(name, nodes, body) {
    test(name, { timeout: 5 * PATIENCE }, async (t) => {
        const machines = [];
        const machine = () => machines[machines.push(new Machine()) - 1];
        let hasPassed = false;
        t.after(async () => {
            if (!hasPassed) {
                for (const it of machines) t.diagnostic(it.describe());
            }
            for (const it of machines.reverse()) await it.close();
        });
        const ada = nodes > 0 && (await machine().up("ada"));
        const bob =
            nodes > 1 && (await machine().join((await ada.json("invite")).invitation, "bob"));
        await body({ t, machine, ada, bob, mesh: ada && (await ada.connect()) });
        hasPassed = true;
    });
}

export async function eventually(condition) {
    for (const end = Date.now() + PATIENCE; Date.now() < end; await sleep(50)) {
        try {
            const found = await condition();
            if (found) return found;
        } catch (error) {
            if (!(error instanceof MeshError)) throw error;
        }
    }
    assert.fail(`this did not come true: ${condition}`);
}

/** Returns the error of a promise that has to be rejected, with a code or as `expected` describes. */
export async function fails(promise, expected) {
    await assert.rejects(promise, typeof expected === "string" ? { code: expected } : expected);
    return promise.catch((error) => error);
}

/** Runs `work` with only these variables. */
export async function withEnvironment(variables, work) {
    const set = (all) => {
        for (const name of Object.keys(process.env)) delete process.env[name];
        Object.assign(process.env, all);
    };
    const before = { ...process.env };
    set(variables);
    try {
        return await work();
    } finally {
        set(before);
    }
}

export async function all(stream) {
    const items = [];
    for await (const item of stream) items.push(item);
    return items;
}

export const next = async (stream) => (await stream.next()).value;
export const range = (count) => [...Array(count).keys()];
export const bytes = (...numbers) => Buffer.from(numbers);
export const nothing = () => {};
export const block = (time) => Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, time);
export const aborted = (signal) => (signal.aborted ? Promise.resolve() : once(signal, "abort"));
export const inHome = (t, { home }) => {
    process.chdir(home);
    t.after(() => process.chdir(dirname(PACKAGE)));
};

export function boom() {
    throw new RangeError("why");
}
