// The TypeScript worker of typescript.py, which describes its input and output.

import { createInterface } from "node:readline";
import { connect } from "../../../clients/typescript/dist/index.js";

const mesh = await connect("typescript", { dataDir: process.argv[2] });
for await (const line of createInterface(process.stdin)) {
    const [began, cpu] = [performance.now(), process.cpuUsage()];
    await mesh.work("typescript", () => "ok", { concurrency: Number(line), wait: 0 });
    const { user, system } = process.cpuUsage(cpu);
    console.log(`${(performance.now() - began) / 1000} ${(user + system) / 1e6}`);
}
await mesh.close();
