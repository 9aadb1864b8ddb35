// What the client releases after the leader was too busy for a claim.

import { MeshError } from "knhk-mesh";
import { Client } from "../dist/client.js";
import { eventually, fails, nothing, scenario } from "./fixtures.js";

scenario("a busy claim is released if an earlier try may hold it", 1, async ({ t, mesh }) => {
    const { ask } = Client.prototype;
    let takes = 0;
    t.mock.method(Client.prototype, "ask", async function (method, path, request) {
        if (request?.json?.action !== "take") return ask.call(this, method, path, request);
        if (takes++ > 0) throw new MeshError("busy", "the leader is busy", "");

        await ask.call(this, method, path, request);
        throw new MeshError("no_majority", "no leader has answered", "");
    });

    await fails(mesh.claim("task", nothing, { ttl: "1h" }), "no_majority");
    await eventually(async () => (await mesh.claims()).length === 0);
});
