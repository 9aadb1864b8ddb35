// Files from and to paths and streams.

import { execFileSync } from "node:child_process";
import { randomBytes } from "node:crypto";
import * as fs from "node:fs";
import { buffer } from "node:stream/consumers";
import { readWhole } from "../dist/disk.js";
import { assert, BINARY, boom, bytes, fails, inHome, PATIENCE, scenario } from "./fixtures.js";

const CONTENT = randomBytes(3_000_000);

scenario(
    "a file goes from a path, bytes or a stream to another node",
    2,
    async ({ t, ada, bob }) => {
        inHome(t, { home: fs.mkdtempSync(`${ada.home}/files-`) });
        fs.writeFileSync("in", CONTENT);
        const [ci, mesh] = [await ada.connect("ci"), await bob.connect()];
        const sources = {
            "a/path": "in",
            "a/bytes": CONTENT,
            "a/stream": fs.createReadStream("in"),
            empty: bytes(),
        };
        for (const file of await Promise.all(
            Object.entries(sources).map((it) => ci.putFile(...it, { ttl: "1h" })),
        )) {
            assert.deepEqual(
                [file.holders, file.shortfall ?? null, file.agent],
                [["ada", "bob"], null, "ci"],
            );
        }
        assert.deepEqual(
            (await mesh.files("a/")).map((it) => it.name),
            ["a/bytes", "a/path", "a/stream"],
        );
        for (const name of Object.keys(sources)) {
            const file = await mesh.getFile(name, "out");
            assert.equal(file.expires_ms - file.at_ms, 3_600_000);
            assert.ok(fs.readFileSync("out").equals(name === "empty" ? bytes() : CONTENT));
        }
        const { cause } = await fails(mesh.getFile("a/path", "folder/"), "output");
        assert.deepEqual([cause.code, cause.path], ["ENOENT", "folder/"]);
        assert.deepEqual(
            [await mesh.deleteFile("a/path"), await mesh.deleteFile("a/path")],
            [true, false],
        );
        await fails(mesh.getFile("a/", "none"), /knows no file "a\/"/);
        assert.deepEqual(fs.readdirSync("."), ["in", "out"]);
    },
);

scenario("a download goes on after its node was restarted", 1, async ({ ada }) => {
    const [mesh, content] = [
        await ada.connect(undefined, { reconnect: PATIENCE }),
        Buffer.concat(Array(8).fill(CONTENT)),
    ];
    assert.match((await mesh.putFile("f", content)).shortfall, /no other lasting member/);
    const pieces = mesh.readFile("f");
    const { value: first } = await pieces.next();
    for (const words of [["down"], ["up", "--detach"]])
        execFileSync(BINARY, words, { env: ada.env, stdio: "ignore" });
    assert.ok(Buffer.concat([first, await buffer(pieces)]).equals(content));
});

scenario("a refused, broken or aborted file is not stored", 0, async ({ machine }) => {
    const [ada, stop] = [machine(), new AbortController()];
    ada.env.KNHK_MESH_STORAGE__FILE_QUOTA_MIB = "1";
    const mesh = await (await ada.up("ada")).connect();
    async function* endless(step) {
        for (;;) step(yield CONTENT.subarray(0, 100_000));
    }
    await fails(
        mesh.putFile(
            "f",
            endless(() => {}),
        ),
        "quota_exceeded",
    );
    await fails(mesh.putFile("f", endless(boom)), RangeError);
    await fails(
        mesh.putFile(
            "f",
            endless(() => stop.abort()),
            stop,
        ),
        { name: "AbortError" },
    );
    const absent = { name: "MeshError", code: "not_found", message: /ENOENT.*Buffer\.from/ };
    await fails(mesh.putFile("f", `${ada.home}/absent`), absent);
    await fails(mesh.putFile("f", ada.home), { name: "MeshError", code: "input" });
    await fails(mesh.putFile("f", fs.createReadStream(`${ada.home}/absent`)), "ENOENT");
    assert.deepEqual(await mesh.files(), []);
});

scenario(
    "a program stays executable, and a name is found in either Unicode form",
    1,
    async ({ t, ada, mesh }) => {
        inHome(t, ada);
        fs.writeFileSync("run", "#!/bin/sh\n", { mode: 0o700 });
        assert.ok((await mesh.putFile("cafe\u0301", "run")).executable);
        assert.ok(!(await mesh.putFile("plain", bytes(1))).executable);
        await mesh.getFile("caf\u00e9", "copy");
        await mesh.getFile("plain", "plain");
        assert.deepEqual(
            ["copy", "plain"].map((it) => fs.statSync(it).mode & 0o100),
            [0o100, 0],
        );
    },
);

scenario("a get keeps the owner, the links and an open descriptor", 1, async ({ t, ada, mesh }) => {
    inHome(t, { home: fs.mkdtempSync(`${ada.home}/files-`) });
    for (const name of ["one", "owned", "log", "real"]) fs.writeFileSync(name, "older\n");
    fs.linkSync("one", "two");
    fs.symlinkSync("real", "link");
    const owner = process.geteuid() === 0 ? [1234, 4321] : [process.geteuid(), process.getegid()];
    fs.chownSync("owned", ...owner);
    const appended = fs.openSync("log", "a");
    await mesh.putFile("f", Buffer.from("new\n"));
    for (const target of ["one", "owned", "link", `/dev/fd/${appended}`])
        await mesh.getFile("f", target);
    fs.closeSync(appended);
    const texts = ["two", "owned", "real", "log"].map((it) => fs.readFileSync(it, "utf8"));
    assert.deepEqual(texts, ["new\n", "new\n", "new\n", "older\nnew\n"]);
    assert.deepEqual(
        [fs.statSync("owned").uid, fs.statSync("owned").gid, fs.readdirSync(".").length],
        [...owner, 6],
    );
});

scenario(
    "a file that changes while it is read is refused, unless it only grows",
    1,
    async ({ t, ada, mesh }) => {
        inHome(t, ada);
        async function* changing(name, place) {
            fs.writeFileSync(name, CONTENT);
            const file = await fs.promises.open(name, "r+");
            t.after(() => file.close());
            for await (const piece of readWhole(file, await file.stat(), name, (it) =>
                ada.warnings.push(it),
            )) {
                await file.write("changed", place);
                yield piece;
            }
        }
        await fails(mesh.putFile("database", changing("database", 0)), /changed while it was read/);
        assert.equal(
            (await mesh.putFile("log", changing("log", CONTENT.length))).size,
            CONTENT.length,
        );
        assert.deepEqual(
            [ada.hasWarned("grew"), (await mesh.files()).map((it) => it.name)],
            [1, ["log"]],
        );
    },
);
