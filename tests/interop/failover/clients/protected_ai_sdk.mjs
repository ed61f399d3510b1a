// One answer with `protectAnswer` on the backend, and the `fetch` of `connect` on the page.
import { createDurableChatTransport, toDurableStreamResponse } from "@durable-streams/aisdk-transport";
import { connect } from "durable-streams-cluster";
import { Cluster, protectAnswer } from "durable-streams-cluster/server";
import { run } from "./runner.mjs";

const ROOT_PATH = "/v1/stream/";
const rootOf = (url) => new URL(ROOT_PATH, url).href;
const pathOf = (url) => new URL(url).pathname.slice(ROOT_PATH.length);

// The official transport reads with the global `fetch`. Each route has its own connection.
const plainFetch = globalThis.fetch;
const connections = new Map();
globalThis.fetch = (url, init) => {
  const root = rootOf(url);
  if (!connections.has(root)) connections.set(root, connect({ url: root, fetch: plainFetch }));
  return connections.get(root).fetch(url, init);
};

/** The result of `protectAnswer` for each path. A page learns the URL of an answer only after its creation. */
const answers = new Map();

async function* generateAnswer(messages) {
  for await (const number of messages) yield { type: "text-delta", id: "text", delta: `${number} ` };
}

async function createAnswer(url, messages) {
  const cluster = new Cluster({ url: rootOf(url), fetch: plainFetch });
  await cluster.request("DELETE", pathOf(url)); // The test has created the stream without a lease.
  return protectAnswer(cluster, pathOf(url), () => generateAnswer(messages));
}

await run({
  async write(url, messages) {
    answers.set(pathOf(url), createAnswer(url, messages));
    await toDurableStreamResponse({ ...(await answers.get(pathOf(url))), mode: "await" });
  },

  async read(url, onMessage) {
    await answers.get(pathOf(url));
    const fetchClient = async () => Response.json({ streamUrl: url });
    const transport = createDurableChatTransport({ api: "/api/chat", fetchClient });
    for await (const chunk of await transport.reconnectToStream({ chatId: "chat" })) {
      if (chunk.type === "error") throw new Error(chunk.errorText);
      // The writer merges adjacent deltas.
      for (const word of chunk.delta.trimEnd().split(" ")) onMessage(Number(word));
    }
  },
});
