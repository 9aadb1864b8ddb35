// Uses a node through a client whose types come from the node's OpenAPI document.

import { randomUUID } from "node:crypto";
import createClient from "openapi-fetch";
import type { paths } from "./mesh.js";

const mesh = createClient<paths>({
  baseUrl: `http://${process.env.MESH_ADDRESS}`,
  headers: { Authorization: `Bearer ${process.env.MESH_TOKEN}` },
});

/** Returns the answer to a request, or throws its error. */
function must<T>({ data, error }: { data?: T; error?: { error: { message: string } } }): T {
  if (data === undefined) throw new Error(error?.error.message);
  return data;
}

/** Sets a key. The body is the value itself, and not JSON. */
function set(key: string, body: string, header: { "If-Match"?: string } = {}) {
  const params = { path: { key }, header };
  return mesh.PUT("/v1/keys/{key}", { params, body, bodySerializer: (text) => text });
}

const get = (key: string) => mesh.GET("/v1/keys/{key}", { params: { path: { key } } });

// Under one key, a request can be repeated and counts once.
const params = { path: { key: "example/runs" }, header: { "Idempotency-Key": randomUUID() } };
for (const _ of ["first", "again"]) {
  must(await mesh.POST("/v1/keys/{key}", { params, body: { increment: 1 } }));
}
console.log("runs:", must(await get("example/runs")).value);

// With If-Match, a write fails if somebody at this node has written since the read.
must(await set("example/plan", "draft"));
const unchanged = { "If-Match": (await get("example/plan")).response.headers.get("ETag") ?? "" };
must(await set("example/plan", "final", unchanged));
console.log("late write:", (await set("example/plan", "late", unchanged)).error?.error.code);

// The header Link leads from one page of a list to the next.
async function list(after: string): Promise<void> {
  const query = { prefix: "example/", limit: 1, after };
  const page = await mesh.GET("/v1/keys", { params: { query } });
  for (const { key, value } of must(page)) console.log("page:", key, "=", value);
  const link = page.response.headers.get("Link")?.match(/\?(.*)>/)?.[1];
  const next = new URLSearchParams(link).get("after");
  if (next !== null) await list(next);
}
await list("");
