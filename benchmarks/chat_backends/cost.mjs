// The backend of cost.py, which reads its own responses.
//
// Usage: node cost.mjs SERVER_URL CHATS TOKENS_PER_SECOND SECONDS
// It warms up, waits for a line on its standard input, answers in each chat once, and prints the latencies as JSON.
import assert from "node:assert/strict";
import { once } from "node:events";
import { setTimeout as sleep } from "node:timers/promises";
import { streamText } from "ai";
import { MockLanguageModelV3 } from "ai/test";
import { Cluster } from "durable-streams-cluster/server";
import { createChatHandler } from "durable-streams-cluster/server/ai-sdk";
import { createResumableStreamContext } from "resumable-stream";

const WARM_UP_SECONDS = 3;
/** The chats start evenly over this time. */
const RAMP_MS = 1000;
const QUESTION = { id: "question", role: "user", parts: [{ type: "text", text: "Count." }] };

const url = process.argv[2];
const [chatCount, tokensPerSecond, seconds] = process.argv.slice(3).map(Number);

/**
 * Yield a model's output on a fixed schedule. Each token is the time at which it is due, so a backlog adds latency.
 * @param {number} tokenCount
 */
async function* generateParts(tokenCount) {
  const id = "text";
  let dueAtMs = performance.now();
  yield { type: "text-start", id };
  for (let index = 0; index < tokenCount; index++) {
    const delayMs = dueAtMs - performance.now();
    if (delayMs > 0) await sleep(delayMs);
    yield { type: "text-delta", id, delta: `<${dueAtMs.toFixed()}>` };
    dueAtMs += 1000 / tokensPerSecond;
  }
  yield { type: "text-end", id };
  const usage = { inputTokens: {}, outputTokens: { total: tokenCount } };
  yield { type: "finish", finishReason: { unified: "stop" }, usage };
}

/** @param {number} tokenCount */
function streamAnswer(tokenCount) {
  const stream = ReadableStream.from(generateParts(tokenCount));
  return streamText({ model: new MockLanguageModelV3({ doStream: { stream } }), prompt: QUESTION.parts[0].text });
}

function createClusterHandler() {
  return createChatHandler({
    cluster: new Cluster({ url }),
    authenticate: (request) => request.headers.get("user"),
    generate: ({ body }) => streamAnswer(body.tokenCount).toUIMessageStream(),
  });
}

/** @returns {(request: Request) => Promise<Response>} */
function createRedisHandler() {
  process.env.REDIS_URL = url;
  const streams = createResumableStreamContext({ waitUntil: null });
  return async (request) => {
    const { id, tokenCount } = await request.json();
    return streamAnswer(tokenCount).toUIMessageStreamResponse({
      consumeSseStream: ({ stream }) => streams.createNewResumableStream(id, () => stream),
      // Only with this callback does the SDK assemble the message, which a real backend must store.
      onFinish: () => {},
    });
  };
}

const handler = url.startsWith("redis:") ? createRedisHandler() : createClusterHandler();

/**
 * Ask a question in a new chat, and return the latency of each token.
 * @param {string} user
 * @param {number} tokenCount
 */
async function ask(user, tokenCount) {
  const request = new Request("http://localhost/api/chat", {
    method: "POST",
    headers: { "content-type": "application/json", user },
    body: JSON.stringify({ id: crypto.randomUUID(), messages: [QUESTION], tokenCount }),
  });
  const response = await handler(request);
  const decoder = new TextDecoder();
  const latenciesMs = [];
  for await (const chunk of response.body) {
    const receivedAtMs = performance.now();
    for (const match of decoder.decode(chunk).matchAll(/<(\d+)>/g)) {
      latenciesMs.push(receivedAtMs - Number(match[1]));
    }
  }
  assert.equal(latenciesMs.length, tokenCount, `wrong number of tokens in a response with status ${response.status}`);
  return latenciesMs;
}

/** @param {number} answerSeconds */
async function runChats(answerSeconds) {
  const answers = Array.from({ length: chatCount }, async (_, index) => {
    await sleep((RAMP_MS * index) / chatCount);
    return ask(`user-${index}`, answerSeconds * tokensPerSecond);
  });
  const latenciesMs = Float64Array.from((await Promise.all(answers)).flat()).sort();
  return {
    p50Ms: latenciesMs[Math.floor(latenciesMs.length * 0.5)],
    p99Ms: latenciesMs[Math.floor(latenciesMs.length * 0.99)],
  };
}

await runChats(WARM_UP_SECONDS);
console.log("ready to measure");
await once(process.stdin, "data");
console.log(JSON.stringify(await runChats(seconds)));
