// The configuration from test_ai_sdk.py, direct access to the backends, and the runner of concurrent tests.
import assert from "node:assert/strict";
import { setTimeout as sleep } from "node:timers/promises";

const TEST_TIMEOUT_MS = 300_000;
const MAX_FAILURES = 8;

export const config = JSON.parse(process.argv[2]);
let requestCount = 0;

/** Send each request to the next backend, like a load balancer. */
export const callBackend = (path, init) => fetch(config.backends[requestCount++ % config.backends.length] + path, init);

/** Return a new chat ID. The TypeScript backend serves it with the same version of the AI SDK as its pages. */
export const newChatId = (version) => `v${version}-${crypto.randomUUID()}`;
export const storedMessages = async (id) => (await callBackend(`/api/chat/${id}/messages`)).json();
export const removedMessages = async (id) => (await callBackend(`/api/chat/${id}/removed`)).json();
export const textOf = (message) => message?.parts.map((part) => part.text ?? "").join("");
export const withText = (message, text) => ({ ...message, parts: [{ type: "text", text }] });
export const statusOf = (messages) => messages.at(-1)?.metadata?.responseStatus;
export const question = (number) => `text ends ${number}`;
export const turn = (text) => [text, `Answer to ${text}`];
export const turns = (...numbers) => numbers.map(question).flatMap(turn);

/** Replace the messages of a chat, as the backend's own code would. */
export async function updateMessages(id, messages) {
  const response = await callBackend(`/api/chat/${id}/messages`, { method: "PUT", body: JSON.stringify(messages) });
  assert.equal(response.status, 200);
}

/** Store a conversation whose texts alternate between the user and the assistant. */
export function importTexts(id, texts) {
  const toMessage = (text, index) => ({
    id: `imported-${index}`,
    role: index % 2 ? "assistant" : "user",
    parts: [{ type: "text", text, state: "done" }],
  });
  return updateMessages(id, texts.map(toMessage));
}

export async function assertStored(id, texts) {
  assert.deepEqual((await storedMessages(id)).map(textOf), texts);
}

/** Answer Ann's question as a worker would, and return the status of the result. */
export async function completeAnswer(id, questionId) {
  return (await callBackend(`/api/chat/${id}/complete?question_id=${questionId}`, { method: "POST" })).json();
}

export async function stopResponse(id, message) {
  const url = `/api/chat/${id}/stop?response_id=${message.metadata.responseId}`;
  assert.equal((await callBackend(url, { method: "POST" })).status, 204);
}

/**
 * Run tests concurrently, print their failures, and exit the process.
 * @param {{name: string, run: () => Promise<void>, describe?: () => string, close?: () => void}[]} tests
 */
export async function runAndExit(tests, concurrency = 16) {
  const waiting = [...tests];
  let passedCount = 0;
  let failedCount = 0;
  async function work() {
    while (waiting.length > 0 && failedCount < MAX_FAILURES) {
      const test = waiting.shift();
      const timeout = sleep(TEST_TIMEOUT_MS).then(() => assert.fail("the test did not end"));
      try {
        await Promise.race([test.run(), timeout]);
        passedCount++;
      } catch (error) {
        failedCount++;
        console.log(`FAILED ${test.name}\n${test.describe?.() ?? ""}\n${error.stack}\n`);
      }
      test.close?.();
      if ((passedCount + failedCount) % 25 === 0) console.log(`${passedCount + failedCount} tests have ended`);
    }
  }
  await Promise.all(Array.from({ length: concurrency }, work));
  console.log(`${passedCount} of ${tests.length} passed`);
  process.exit(passedCount > 0 && failedCount === 0 ? 0 : 1);
}
