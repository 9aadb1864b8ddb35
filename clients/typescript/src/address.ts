// Opens sockets to a node. None uses a proxy, which would see the token.

import { closeSync, existsSync, mkdtempSync, openSync, rmSync, symlinkSync } from "node:fs";
import { connect, isIP, Socket } from "node:net";
import { basename, dirname, resolve } from "node:path";
import { connect as connectTls } from "node:tls";
import { MeshError } from "./errors.js";

/** The longest path in the address of a socket, in bytes. */
const MAX_PATH = 103;

/** Where a node listens: at `socket`, or else at `origin`. */
export interface Address {
    socket: string | undefined;
    origin: string;
    /** What comes before `/v1` in a path. */
    prefix: string;
    headers: Record<string, string>;
    /** The folder of the node, if a command has to name it. */
    dataDir?: string | undefined;
}

export function makeAddress(socket?: string, url = "http://localhost", token = ""): Address {
    if (!/^https?:\/\//.test(url) || !URL.canParse(url)) {
        throw new MeshError("usage", "the URL is not valid", "write it as http://127.0.0.1:PORT");
    }
    if (!/^[ -~]*$/.test(token.trim())) {
        throw new MeshError("usage", "the token is not valid", "see `knhk-mesh page`");
    }
    const { origin, host, pathname } = new URL(url);
    const headers = { host, ...(token.trim() && { authorization: `Bearer ${token.trim()}` }) };
    return { socket, origin, prefix: pathname.replace(/\/+$/, ""), headers };
}

/** A name for a socket in a deep folder that fits into an address, and its cleanup. */
function shorten(path: string): [string, () => void] {
    if (existsSync("/proc/self/fd")) {
        const folder = openSync(dirname(path), "r");
        return [`/proc/self/fd/${folder}/${basename(path)}`, () => closeSync(folder)];
    }
    const folder = mkdtempSync("/tmp/knhk-mesh-");
    symlinkSync(resolve(path), `${folder}/s`);
    return [`${folder}/s`, () => rmSync(folder, { recursive: true, force: true })];
}

export function dialSocket(path: string): Socket {
    if (Buffer.byteLength(path) <= MAX_PATH) return connect({ path });
    try {
        const [short, cleanUp] = shorten(path);
        return connect({ path: short }).once("close", cleanUp);
    } catch (error) {
        const failed = new Socket();
        process.nextTick(() => failed.destroy(error as Error));
        return failed;
    }
}

export function dial(address: Address): Socket {
    if (address.socket) return dialSocket(address.socket);
    const url = new URL(address.origin);
    const host = url.hostname.replace(/^\[|\]$/g, "");
    if (url.protocol === "http:") return connect({ host, port: Number(url.port || 80) });
    return connectTls({ host, port: Number(url.port || 443), servername: isIP(host) ? "" : host });
}
