// A node on a Unix socket that has only a long connection, and answers what a test tells it to.

import { once } from "node:events";
import * as fs from "node:fs";
import { createServer } from "node:http";
import { connect } from "knhk-mesh";
import manifest from "knhk-mesh/package.json" with { type: "json" };
import { WebSocketServer } from "ws";

export const RELEASE = manifest.version;

export const error = (code) => ({
    error: { code, message: "the mock refuses", help: "ask again" },
});

class MockNode {
    dataDir = fs.mkdtempSync("/tmp/knhk-");
    release = RELEASE;
    hasHeader = true;
    hasLongConnection = true;
    /**
     * By method and path: the JSON, "OPEN" for a stream, or an iterator of those. Other requests wait
     * for ever.
     */
    answers = {};
    requests = [];
    connections = [];
    warnings = [];
    #meshes = [];
    #server = createServer();
    #webSockets = new WebSocketServer({ noServer: true });

    async listen() {
        this.#webSockets.on("headers", (lines) => lines.push(...this.#headers()));
        this.#server.on("upgrade", (...request) => this.#shakeHands(...request));
        await once(this.#server.listen(`${this.dataDir}/control.sock`), "listening");
    }

    #headers() {
        return this.hasHeader ? [`Knhk-Mesh-Release: ${this.release}`] : [];
    }

    #shakeHands(request, socket, head) {
        this.connections.push(socket);
        // A client that refuses the node resets the connection.
        socket.on("error", () => socket.destroy());
        if (this.hasLongConnection) {
            this.#webSockets.handleUpgrade(request, socket, head, (client) => {
                client.on("message", (message) => this.#answer(client, String(message)));
            });
            return;
        }

        const body = JSON.stringify(error("no_such_path"));
        const headers = [...this.#headers(), `Content-Length: ${body.length}`];
        socket.end(["HTTP/1.1 404 Not Found", ...headers, "", body].join("\r\n"));
    }

    #answer(client, request) {
        const [id, method, target] = request.split("\n")[0].split(" ");
        if (method === "CANCEL" || method === "MORE") return;

        const route = `${method} ${target.split("?")[0]}`;
        this.requests.push(route);
        let answer = this.answers[route];
        if (route === "GET /v1/status") answer = { name: "mock", release: this.release };
        if (answer instanceof Iterator) answer = answer.next().value;

        if (answer === "OPEN") client.send(`${id} OPEN`);
        else if (answer)
            client.send(`${id} ${answer.error ? 409 : 200}\n\n${JSON.stringify(answer)}`);
    }

    restartAs(release) {
        this.release = release;
        for (const socket of this.connections) socket.destroy();
    }

    async connect(options) {
        const onWarning = (it) => this.warnings.push(it);
        const mesh = await connect({ dataDir: this.dataDir, onWarning, ...options });
        this.#meshes.push(mesh);
        return mesh;
    }

    async close() {
        await Promise.all(this.#meshes.map((it) => it.close()));
        for (const socket of this.connections) socket.destroy();
        await once(this.#server.close(), "close");
        fs.rmSync(this.dataDir, { recursive: true });
    }
}

/** Starts a mock with these properties, which runs until the end of the test. */
export async function mockNode(t, properties) {
    const node = Object.assign(new MockNode(), properties);
    await node.listen();
    t.after(() => node.close());
    return node;
}
