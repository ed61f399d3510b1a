// The equivalent of backend.py for the TypeScript handler, with the same arguments, input and output.
//
// Its targets are stream roots, because the handler writes over HTTP.
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";
import { parseArgs } from "node:util";
import { Cluster } from "durable-streams-cluster/server";
import { createChatHandler } from "durable-streams-cluster/server/ai-sdk";

const CONCURRENT_STARTS = 32;
const OPTION_NAMES = ["protocol", "prefix", "chats", "rate", "warm-up", "seconds"];
const QUESTION = { id: "question", role: "user", parts: [{ type: "text", text: "Hello" }] };

const { values: options, positionals: targets } = parseArgs({
  options: Object.fromEntries(OPTION_NAMES.map((name) => [name, { type: "string" }])),
  allowPositionals: true,
});
const chatCount = Number(options.chats);
const rate = Number(options.rate);
const tokenCount = Math.floor(Number(options["warm-up"]) * rate) + Math.floor(Number(options.seconds) * rate);

const input = createInterface({ input: process.stdin });
const start = new Promise((resolve) => input.once("line", resolve));
const end = new Promise((resolve) => input.once("close", resolve));

/** Return the time on the clock that the readers use. */
function monotonicSeconds() {
  return Number(process.hrtime.bigint()) / 1e9;
}

/**
 * Yield a chat's tokens as they fall due. The response stays open until the input ends, because its reader requires it.
 * @param {number} chat
 */
async function* generate(chat) {
  const firstDueSeconds = Number(await start) + chat / (chatCount * rate);
  const label = ` ~${String(chat).padStart(5, "0")}`;
  for (let index = 0; index < tokenCount; index++) {
    const delaySeconds = firstDueSeconds + index / rate - monotonicSeconds();
    if (delaySeconds > 0) await sleep(Math.ceil(delaySeconds * 1000));
    yield { type: "text-delta", id: "0", delta: label + String(index).padStart(7, "0") };
  }
  await end;
}

const handler = createChatHandler({
  cluster: new Cluster({ url: targets }),
  authenticate: (request) => request.headers.get("user"),
  generate: ({ body }) => generate(body.chat),
  readUrl: "/",
});

/**
 * Start a chat's response, and return the name of its stream. Each chat has its own user, because users have limits.
 * @param {number} chat
 * @returns {Promise<string>}
 */
async function startResponse(chat) {
  const id = `${options.prefix}-${chat}`;
  const request = new Request("http://localhost/api/chat", {
    method: "POST",
    headers: { "content-type": "application/json", user: id },
    body: JSON.stringify({ id, messages: [QUESTION], chat }),
  });
  const response = await handler(request);
  if (!response.ok) throw new Error(`cannot start ${id}: status ${response.status}, ${await response.text()}`);
  const { streamUrl } = await response.json();
  return streamUrl.slice("/".length);
}

const names = [];
while (names.length < chatCount) {
  const length = Math.min(CONCURRENT_STARTS, chatCount - names.length);
  const responses = Array.from({ length }, (_, index) => startResponse(names.length + index));
  names.push(...(await Promise.all(responses)));
}
console.log(names.join(" "));
await end;
await handler.close();
