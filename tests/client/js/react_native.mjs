// Serves the chat handlers to react_native.test.mjs, which runs in its own process because it replaces global classes.
import { fork } from "node:child_process";
import { once } from "node:events";
import { createServer } from "node:http";
import { Readable } from "node:stream";
import { pipeline } from "node:stream/promises";
import { Cluster } from "durable-streams-cluster/server";
import { createChatHandler } from "durable-streams-cluster/server/ai-sdk";
import { createChatHandler as createTanStackHandler } from "durable-streams-cluster/server/tanstack";

const [url] = process.argv.slice(2);
const options = { cluster: new Cluster({ url }), authenticate: () => "ann", leaseSeconds: 60 };

/** Begin an answer, and continue it until it is stopped. */
async function* generateChunks({ signal }) {
  yield { type: "text-start", id: "t" };
  yield { type: "text-delta", id: "t", delta: "Grüße 🌍" };
  if (!signal.aborted) await once(signal, "abort");
}

async function* generateEvents({ params }) {
  const { signal } = params.abortController;
  yield { type: "RUN_STARTED", threadId: "thread", runId: "run" };
  yield { type: "TEXT_MESSAGE_START", messageId: "answer", role: "assistant" };
  yield { type: "TEXT_MESSAGE_CONTENT", messageId: "answer", delta: "Grüße 🌍" };
  if (!signal.aborted) await once(signal, "abort");
}

const handlers = {
  relayed: createChatHandler({ ...options, api: "/relayed", generate: generateChunks }),
  direct: createChatHandler({ ...options, api: "/direct", generate: generateChunks, readUrl: url }),
  tanstack: createTanStackHandler({ ...options, api: "/tanstack", generate: generateEvents }),
};

const server = createServer(async (incoming, outgoing) => {
  const { method, headers } = incoming;
  const body = method === "GET" ? undefined : Readable.toWeb(incoming);
  const request = new Request(`http://app${incoming.url}`, { method, headers, body, duplex: "half" });
  const response = await handlers[incoming.url.split(/[/?]/)[1]](request);
  outgoing.writeHead(response.status, Object.fromEntries(response.headers));
  // A page may disconnect at any time.
  await pipeline(response.body ?? [], outgoing).catch(() => {});
});
await once(server.listen(0, "127.0.0.1"), "listening");

const page = fork(new URL("react_native.test.mjs", import.meta.url), [
  url,
  `http://127.0.0.1:${server.address().port}`,
]);
const [exitCode] = await once(page, "exit");
process.exit(exitCode ?? 1);
