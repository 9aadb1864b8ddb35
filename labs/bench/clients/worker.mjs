// The TypeScript side of typescript.py. It prints the seconds that it needs to empty a queue.

import { connect } from "../../../clients/typescript/dist/index.js";

const [dataDir, queue, concurrency] = process.argv.slice(2);
const mesh = await connect("typescript", { dataDir });
const began = performance.now();
await mesh.work(queue, () => "ok", { concurrency: Number(concurrency), wait: 0 });
console.log((performance.now() - began) / 1000);
await mesh.close();
