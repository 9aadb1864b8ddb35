// A client on the A2A SDK for JavaScript. `client.mjs URL` prints the same JSON as `client.py URL`.

import { randomBytes, randomUUID } from "node:crypto";

import { AgentCard, SendMessageRequest, TaskState } from "@a2a-js/sdk";
import { ClientFactory, ClientFactoryOptions, DefaultAgentCardResolver } from "@a2a-js/sdk/client";

const url = process.argv[2];

function request(part, taskId) {
  const message = { messageId: randomUUID(), role: "ROLE_USER", parts: [part], taskId };
  return SendMessageRequest.fromJSON({ message });
}

/** The text of an artifact, or else the state. */
function summary({ payload: { value } }) {
  return value.artifact ? value.artifact.parts[0].content.value : TaskState[value.status.state];
}

async function converse(client) {
  const events = async (text, taskId) => {
    const all = [];
    for await (const event of client.sendMessageStream(request({ text }, taskId))) {
      all.push(event);
      // That stream ends only by the cancellation, so its first events have to arrive before.
      if (text === "wait" && summary(event) === "TASK_STATE_WORKING") {
        await client.cancelTask({ id: all[0].payload.value.id });
      }
    }
    return all;
  };
  const counted = await events("count");
  const waited = await events("wait");
  const asked = await events("ask");
  asked.push(...(await events("this one", asked[0].payload.value.id)));
  const task = await client.getTask({ id: waited[0].payload.value.id });
  return {
    streaming: counted.map(summary),
    input: asked.map(summary),
    cancel: [...waited.map(summary), TaskState[task.status.state]],
  };
}

async function run(binding) {
  const card = await new DefaultAgentCardResolver().resolve(url);
  const preferred = { preferredTransports: [binding] };
  const options = ClientFactoryOptions.createFrom(ClientFactoryOptions.default, preferred);
  const client = await new ClientFactory(options).createFromUrl(url);
  const found = await converse(client);
  const sent = randomBytes(10_000_000);
  const task = await client.sendMessage(request({ raw: sent.toString("base64") }));
  const cards = [card, await client.getAgentCard()].map((it) => AgentCard.toJSON(it));
  return { ...found, card: cards, "10MB": sent.equals(task.artifacts[0].parts[0].content.value) };
}

console.log(JSON.stringify({ JSONRPC: await run("JSONRPC"), "HTTP+JSON": await run("HTTP+JSON") }));
