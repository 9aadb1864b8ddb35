// Seeded random values of every kind, each with what the README says of it: how it arrives, or the
// field for which it is refused. VALUES_SEED and VALUES_COUNT vary them.

import { createHash } from "node:crypto";
import { Readable } from "node:stream";
import { runInNewContext } from "node:vm";

export const SEED = process.env.VALUES_SEED || "1";
const COUNT = Number(process.env.VALUES_COUNT || 200);

class Random {
    #draws = 0;

    constructor(seed) {
        this.seed = seed;
    }

    bytes(length) {
        const hash = createHash("shake256", { outputLength: length });
        return hash.update(`${this.seed} ${this.#draws++}`).digest();
    }

    below(bound) {
        return this.bytes(4).readUInt32LE() % bound;
    }

    pick(choices) {
        return choices[this.below(choices.length)];
    }

    /** Any finite number but -0, which arrives as 0. */
    double() {
        const number = this.bytes(8).readDoubleLE();
        return Number.isFinite(number) ? number + 0 : 0.5;
    }

    text() {
        const pieces = ["a", "é", "😀", "\0", "\n", "\t", " ", '"', "\\", "\ufeff", "NaN", "1"];
        const text = Array.from({ length: this.below(6) }, () => this.pick(pieces)).join("");
        // A payload is stored in another place above 4 KiB, and again above 32 KiB.
        return this.below(25) === 0 ? text.padEnd(this.pick([4097, 33_000]), ".") : text;
    }
}

class Private {
    #secret = 1;

    get secret() {
        return this.#secret;
    }
}

class Record {}

const same = (sent) => ({ sent, arrives: sent });

/** Each is valid in any position. */
const SUPPORTED = [
    () => same(null),
    (random) => same(random.below(2) === 0),
    (random) => same(random.below(2000) - 1000),
    (random) => same(random.double()),
    (random) => same(random.pick([1, -1]) * 2 ** (52 + random.below(20))),
    (random) => same(2n ** BigInt(54 + random.below(60)) + 1n),
    () => ({ sent: 7n, arrives: 7 }),
    (random) => same(random.text()),
    (random) => {
        const sent = new Date(random.below(2 ** 31) * 1000);
        return { sent, arrives: sent.toISOString() };
    },
    () => ({ sent: new URL("http://localhost/a b"), arrives: "http://localhost/a%20b" }),
    (random) => {
        const sent = random.pick([Float32Array, Float64Array]).of(random.below(99) / 7, 1);
        return { sent, arrives: [...sent], isView: true };
    },
    () => ({ sent: BigInt64Array.of(2n ** 63n - 1n), arrives: [2n ** 63n - 1n], isView: true }),
    () => ({ sent: runInNewContext("({})"), arrives: {} }),
    () => ({ sent: { absent: undefined }, arrives: {} }),
    () => ({ sent: { half: "\ud83d" }, arrives: { half: "\ud83d" } }),
    () => ({
        sent: { error: Object.assign(new RangeError("why"), { code: 7 }) },
        arrives: { error: { name: "RangeError", message: "why", code: 7 } },
    }),
];

/** Each is refused in any position. */
const UNSUPPORTED = [
    () => NaN,
    () => Infinity,
    () => -Infinity,
    () => new Date(NaN),
    () => new Map([["a", 1]]),
    () => Object.assign(new Set([1]), { name: "a set with a field" }),
    () => new WeakMap(),
    () => Math.max,
    () => Symbol("s"),
    () => new Response("the answer"),
    () => new Headers({ a: "1" }),
    () => new URLSearchParams("a=1"),
    () => new Blob(["a"]),
    () => new ReadableStream(),
    () => Readable.from(["a"]),
    () => [1].values(),
    () => (function* () {})(),
    () => /a/,
    () => new Number(NaN),
    () => new Private(),
    () => Object.create({ inherited: 1 }),
];

/** Each is refused inside another value, with this end of its field's name. */
const UNSUPPORTED_INSIDE = [
    [() => Promise.resolve(1), ""],
    [() => Buffer.from("a"), ""],
    [() => new ArrayBuffer(1), ""],
    [() => new DataView(new ArrayBuffer(1)), ""],
    [() => [1, undefined], "[1]"],
    [() => new Array(1), "[0]"],
    [() => Float32Array.of(1, NaN), "[1]"],
    [() => ({ toJSON: () => ({ score: NaN }) }), ".score"],
];

const KEYS = ["a", "", "0", "é", "constructor", "__proto__", "then", "toJSON", "a.b"];

function supported(random, depth) {
    if (depth === 0 || random.below(3) === 0) return random.pick(SUPPORTED)(random);

    const parts = Array.from({ length: random.below(4) }, () => supported(random, depth - 1));
    if (random.below(2) === 0)
        return { sent: parts.map((it) => it.sent), arrives: parts.map((it) => it.arrives) };

    const keys = parts.map(() => random.pick(KEYS));
    const [sent, arrives] = ["sent", "arrives"].map((form) =>
        Object.fromEntries(parts.map((it, at) => [keys[at], it[form]])),
    );
    const prototypes = [Object.prototype, null, ...(parts.length > 0 ? [Record.prototype] : [])];
    return { sent: Object.setPrototypeOf(sent, random.pick(prototypes)), arrives };
}

/** Puts `sent` into lists, objects and instances, after other values. */
function bury(random, sent, path, depth) {
    for (let level = 0; level < depth; level++) {
        const before = supported(random, 1).sent;
        const isList = random.below(3) === 0;
        const holder = random.pick([{}, new Record()]);
        sent = isList ? [before, sent] : Object.assign(holder, { before, inner: sent });
        path = (isList ? "[1]" : ".inner") + path;
    }
    return { sent, refusal: path ? `the field ${path.replace(/^\./, "")} is` : "the value is" };
}

/** Every unsupported kind comes once or more, whatever the seed is. */
export function randomValues() {
    const random = new Random(SEED);
    const values = [
        ...SUPPORTED.map((make) => make(random)),
        ...UNSUPPORTED.map((make) => bury(random, make(), "", 0)),
        { sent: "😀".slice(0, 1), refusal: "half of a character", isText: true },
        { sent: new RangeError("why"), refusal: "the value is an error" },
    ];
    const inside = [...UNSUPPORTED.map((make) => [make, ""]), ...UNSUPPORTED_INSIDE];
    for (const [make, path] of inside) values.push(bury(random, make(), path, 1 + random.below(3)));

    for (let number = 0; number < COUNT; number++) {
        const kind = random.below(10);
        if (kind === 0) {
            const bytes = random.bytes(random.pick([1, 3, 4097, 33_000]));
            values.push({ sent: random.pick([bytes, new Uint8Array(bytes)]), arrives: bytes });
        } else if (kind === 1) {
            const [make, path] = random.pick(inside);
            values.push(bury(random, make(), path, 1 + random.below(4)));
        } else {
            values.push(supported(random, 3));
        }
    }
    return values;
}
