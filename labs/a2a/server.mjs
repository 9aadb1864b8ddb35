// An agent on the A2A SDK for JavaScript. `server.mjs PORT` does the same as `server.py PORT`.

import { AgentCard, Task, TaskArtifactUpdateEvent, TaskStatusUpdateEvent } from "@a2a-js/sdk";
import { AgentEvent, DefaultRequestHandler, InMemoryTaskStore } from "@a2a-js/sdk/server";
import { agentCardHandler, jsonRpcHandler, restHandler } from "@a2a-js/sdk/server/express";
import express from "express";

const port = Number(process.argv[2]);
/** For each task that waits, the function that cancels it. */
const waiting = new Map();

const agent = {
  async execute({ taskId, contextId, task, userMessage: { parts } }, bus) {
    const enter = (name) => {
      const event = { taskId, contextId, status: { state: `TASK_STATE_${name}` } };
      bus.publish(AgentEvent.statusUpdate(TaskStatusUpdateEvent.fromJSON(event)));
    };
    const add = (artifactId, part) => {
      const artifact = { artifactId };
      const event = TaskArtifactUpdateEvent.fromJSON({ taskId, contextId, artifact });
      event.artifact.parts = [part];
      bus.publish(AgentEvent.artifactUpdate(event));
    };
    const status = { state: "TASK_STATE_SUBMITTED" };
    bus.publish(AgentEvent.task(task ?? Task.fromJSON({ id: taskId, contextId, status })));
    enter("WORKING");
    const order = parts[0].content.value;
    if (order === "ask") {
      enter("INPUT_REQUIRED");
    } else if (order === "wait") {
      await new Promise((resolve) => waiting.set(taskId, resolve));
      enter("CANCELED");
    } else {
      for (const value of order === "count" ? ["one", "two", "three"] : []) {
        add(value, { ...parts[0], content: { $case: "text", value } });
      }
      add("echo", parts.at(-1));
      enter("COMPLETED");
    }
  },
  async cancelTask(taskId) {
    waiting.get(taskId)();
  },
};

const card = AgentCard.fromJSON({
  name: "javascript",
  description: "Echoes, counts, asks and waits.",
  version: "1",
  supportedInterfaces: Object.entries({ JSONRPC: "/", "HTTP+JSON": "/rest" }).map(
    ([protocolBinding, path]) => ({
      url: `http://localhost:${port}${path}`,
      protocolBinding,
      protocolVersion: "1.0",
    }),
  ),
  capabilities: { streaming: true, extendedAgentCard: true },
  skills: ["echo", "count"].map((id) => ({ id, name: id })),
});
const [store, unset] = [new InMemoryTaskStore(), undefined];
const extended = async () => card;
const requestHandler = new DefaultRequestHandler(card, store, agent, unset, unset, unset, extended);
const userBuilder = async () => ({ isAuthenticated: true, userName: "" });
const options = { requestHandler, userBuilder };

express()
  .use(express.json({ limit: "50mb", type: ["json", "+json"] }))
  .use("/.well-known/agent-card.json", agentCardHandler({ agentCardProvider: requestHandler }))
  .use("/rest", restHandler(options))
  .use("/", jsonRpcHandler(options))
  .listen(port, "127.0.0.1", () => console.log("running"));
