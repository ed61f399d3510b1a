// Tests of the code that pages load, without `AbortSignal.any`, against scripted responses.
import assert from "node:assert/strict";
import { getEventListeners } from "node:events";
import { test } from "node:test";
import { connect } from "durable-streams-cluster";
import { directFetch } from "durable-streams-cluster/ai-sdk";
import { chatConnection } from "durable-streams-cluster/tanstack";
import { combineSignals } from "../connection/abort.js";
import { MESSAGES_REPLACED } from "../tanstack/events.js";

const url = "http://a/v1/stream/";
const countListeners = (signal) => getEventListeners(signal, "abort").length;
const settle = () => new Promise(setImmediate);

delete AbortSignal.any;

/** Return a body that fails when a signal is aborted, like that of `fetch`. */
function createEndlessBody(signal) {
  return new ReadableStream({ start: (body) => signal.addEventListener("abort", () => body.error(signal.reason)) });
}

test("a combined signal has the reason of the signal that was aborted", () => {
  const page = new AbortController();
  const request = new AbortController();
  const { signal } = combineSignals(page.signal, request.signal);
  assert.equal(signal.aborted, false);
  request.abort("timeout");
  assert.equal(signal.reason, "timeout");
  assert.equal(combineSignals(page.signal, request.signal).signal.reason, "timeout");
  assert.equal(countListeners(page.signal), 0);
});

const brokenBody = () => new ReadableStream({ pull: (body) => body.error(new TypeError("network error")) });
const REQUESTS = {
  "whose body is read": { respond: () => new Response("data"), consume: (response) => response.text() },
  "whose body is cancelled": { respond: () => new Response("data"), consume: (response) => response.body.cancel() },
  "whose body breaks": { respond: () => new Response(brokenBody()), consume: (response) => response.text() },
  "without a body": { respond: () => new Response(null, { status: 204 }) },
  "with an error status": { respond: () => new Response("no", { status: 400 }) },
  "with the method HEAD": { respond: () => new Response(new ReadableStream()), method: "HEAD" },
  "without a response": { respond: () => Promise.reject(new TypeError("network error")) },
};

for (const [name, { respond, consume, method }] of Object.entries(REQUESTS)) {
  test(`a request ${name} leaves no listener`, async (context) => {
    const { signal } = new AbortController();
    const fetch = context.mock.fn(async () => respond());
    await Promise.allSettled([connect({ url, fetch }).fetch(`${url}s`, { method, signal }).then(consume)]);
    await settle();
    assert.equal(fetch.mock.callCount(), 1);
    assert.equal(countListeners(signal), 0);
  });
}

test("a signal still aborts the body of a response", async () => {
  const page = new AbortController();
  const fetch = async (_url, { signal }) => new Response(createEndlessBody(signal));
  const response = await connect({ url, fetch }).fetch(`${url}s`, { signal: page.signal });
  const reading = response.text();
  page.abort();
  await assert.rejects(reading, { name: "AbortError" });
});

test("an answer that is read directly leaves no listener", async () => {
  async function fetch(target) {
    if (target === "/api/chat") return Response.json({ streamUrl: `${url}answer` });
    const closing = 'event: control\ndata:{"streamNextOffset":"0","streamClosed":true}\nid:0\n\n';
    return new Response(closing, { headers: { "content-type": "text/event-stream" } });
  }
  const { signal } = new AbortController();
  const response = await directFetch({ url, fetch })("/api/chat", { signal });
  await response.text();
  assert.equal(countListeners(signal), 0);
});

test("a TanStack AI page leaves no listener when it loads its history again", async () => {
  const subscription = new AbortController();
  const listenerCounts = [];
  async function fetch(target) {
    if (!target.includes("/events")) return Response.json({ keep: 0, messages: [], requestIds: [], offset: "0" });
    if (listenerCounts.push(countListeners(subscription.signal)) === 5) subscription.abort();
    return Response.json([{ type: "CUSTOM", name: MESSAGES_REPLACED }]);
  }
  const connection = chatConnection({ api: "/api/chat/c", fetch });
  for await (const _event of connection.subscribe(subscription.signal));
  assert.deepEqual(listenerCounts, Array(5).fill(listenerCounts[0]));
});
