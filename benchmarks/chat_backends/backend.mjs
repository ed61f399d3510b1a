// The TypeScript backends of deployment.py. The headers `User` and `Tenant` stand in for a login.
//
// Usage: node backend.mjs (ai-sdk|tanstack|agent) PORT NODE_URL, with the environment variable SIGNING_KEY
import { once } from "node:events";
import { createServer } from "node:http";
import { pipeline } from "node:stream/promises";
import { setTimeout as sleep } from "node:timers/promises";
import { Cluster } from "durable-streams-cluster/server";

const LONG_ANSWER_TOKENS = 1000;
const TOKEN_INTERVAL_MS = 20;
const KEEP_ALIVE_MS = 3_600_000;
const STEP_COUNT = 10;
const TOOL_DURATION_MS = 500;
/** The next tool hangs until it is interrupted, so an answer needs three processes on a machine of any speed. */
const STEPS_PER_RESPONSE = 4;

const [frontend, port, url] = process.argv.slice(2);

/**
 * Yield the first token at once. More follow only if the chat's ID starts with "long".
 * @param {string} chatId
 */
async function* generateTokens(chatId) {
  yield "<first>";
  if (!chatId.startsWith("long")) return;
  for (let index = 0; index < LONG_ANSWER_TOKENS; index++) {
    await sleep(TOKEN_INTERVAL_MS);
    yield " word";
  }
}

/** @param {{chatId: string}} context */
async function* generateChunks({ chatId }) {
  const id = "text";
  yield { type: "text-start", id };
  for await (const delta of generateTokens(chatId)) yield { type: "text-delta", id, delta };
  yield { type: "text-end", id };
  yield { type: "finish" };
}

/** @param {{params: {threadId: string, runId: string}}} context */
async function* generateEvents({ params: { threadId, runId } }) {
  const messageId = crypto.randomUUID();
  yield { type: "RUN_STARTED", threadId, runId };
  yield { type: "TEXT_MESSAGE_START", messageId, role: "assistant" };
  for await (const delta of generateTokens(threadId)) yield { type: "TEXT_MESSAGE_CONTENT", messageId, delta };
  yield { type: "TEXT_MESSAGE_END", messageId };
  yield { type: "RUN_FINISHED", threadId, runId };
}

/**
 * Run the steps that have no result in the prompt, and print each tool run for recovery.py.
 * @param {{chatId: string, messages: {parts: {state?: string}[]}[], signal: AbortSignal}} context
 */
async function* runAgent({ chatId, messages, signal }) {
  const results = messages.flatMap(({ parts }) => parts).filter(({ state }) => state === "output-available");
  for (let step = results.length; step < STEP_COUNT; step++) {
    const toolCallId = crypto.randomUUID();
    yield { type: "start-step" };
    yield { type: "tool-input-available", toolCallId, toolName: "work", input: { step } };
    console.log(`tool ${chatId} ${step} ${toolCallId} ${Date.now() / 1000}`);
    if (step === results.length + STEPS_PER_RESPONSE) await once(signal, "abort");
    await sleep(TOOL_DURATION_MS, undefined, { signal });
    yield { type: "tool-output-available", toolCallId, output: "done" };
    yield { type: "finish-step" };
  }
  yield { type: "finish" };
}

const generators = { "ai-sdk": generateChunks, tanstack: generateEvents, agent: runAgent };
const entryPoint = frontend === "agent" ? "ai-sdk" : frontend;
const { createChatHandler } = await import(`durable-streams-cluster/server/${entryPoint}`);
const handler = createChatHandler({
  cluster: new Cluster({ url, signingKey: process.env.SIGNING_KEY }),
  authenticate: ({ headers }) => ({ tenant: headers.get("tenant") ?? headers.get("user"), user: headers.get("user") }),
  generate: generators[frontend],
  shareSecret: crypto.randomUUID(),
});
if (frontend === "agent") await handler.recover();

const server = createServer({ keepAliveTimeout: KEEP_ALIVE_MS }, async (incoming, outgoing) => {
  const disconnect = new AbortController();
  outgoing.on("close", () => {
    if (!outgoing.writableFinished) disconnect.abort();
  });
  const request = new Request(`http://localhost${incoming.url}`, {
    method: incoming.method,
    headers: incoming.headers,
    body: incoming.method === "POST" ? incoming : undefined,
    duplex: "half",
    signal: disconnect.signal,
  });
  try {
    const response = await handler(request);
    outgoing.writeHead(response.status, Object.fromEntries(response.headers));
    await pipeline(response.body ?? [], outgoing);
  } catch (error) {
    if (!disconnect.signal.aborted) console.error(error);
    outgoing.destroy();
  }
});
server.listen(Number(port), "127.0.0.1", () => console.log("ready to serve"));

process.once("SIGTERM", async () => {
  server.close();
  await handler.close();
  process.exit();
});
