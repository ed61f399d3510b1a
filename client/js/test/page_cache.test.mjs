// The `pagehide` and `pageshow` events of the back/forward cache, in virtual time.
import assert from "node:assert/strict";
import { getEventListeners } from "node:events";
import { afterEach, beforeEach, mock, test } from "node:test";
import { Chat } from "@ai-sdk/react";
import { connect } from "durable-streams-cluster";
import { createChat } from "durable-streams-cluster/ai-sdk";
import { sendWithTimeouts } from "../connection/timeouts.js";
import { Backend } from "../tanstack/backend.js";

const url = "http://a/v1/stream/";
const page = new EventTarget();
globalThis.addEventListener = page.addEventListener.bind(page);
globalThis.removeEventListener = page.removeEventListener.bind(page);

/** The requests that the page has sent, oldest first. */
let requests;
let stop;

beforeEach(() => {
  mock.timers.enable({ apis: ["setTimeout", "setInterval", "Date"] });
  requests = [];
  stop = new AbortController();
});

afterEach(async () => {
  stop.abort();
  await advance();
  await dispatch("pageshow");
  mock.timers.reset();
});

/** Advance the virtual time, and let promises settle before and after. */
async function advance(durationMs = 0) {
  await new Promise(setImmediate);
  mock.timers.tick(durationMs);
  await new Promise(setImmediate);
}

function dispatch(type, { persisted = true } = {}) {
  page.dispatchEvent(Object.assign(new Event(type), { persisted }));
  return advance();
}

/** A request that the test answers. It holds a connection while `isOpen` is set. */
class Exchange {
  isOpen = true;

  constructor(init) {
    this.init = init;
    this.response = new Promise((resolve, reject) => Object.assign(this, { resolve, reject }));
    init.signal?.addEventListener("abort", () => {
      this.isOpen = false;
      this.reject(init.signal.reason);
      this.body?.error(init.signal.reason);
    });
  }

  write(text) {
    if (!this.body) {
      const body = new ReadableStream({
        start: (controller) => (this.body = controller),
        cancel: () => (this.isOpen = false),
      });
      this.resolve(new Response(body, { headers: { "content-type": "text/event-stream" } }));
    }
    this.body.enqueue(new TextEncoder().encode(text));
    return advance();
  }

  end() {
    this.isOpen = false;
    this.body.close();
    return advance();
  }
}

function fetch(_url, init) {
  const request = new Exchange(init);
  requests.push(request);
  return request.response;
}

function countOpen() {
  return requests.filter((request) => request.isOpen).length;
}

/** Follow a stream, and return the list of its messages and errors. */
function follow(connection) {
  const received = [];
  async function read() {
    for await (const event of connection.followStream("s", { signal: stop.signal })) received.push(...event.data);
  }
  read().catch((error) => received.push(error));
  return received;
}

function sendMessage(request, message, offset) {
  const [{ id }] = JSON.parse(request.init.body).streams;
  const events = { open: { contentType: "application/json" }, data: [message], control: { streamNextOffset: offset } };
  const lines = Object.entries(events).map(
    ([event, data]) => `event: ${event}\ndata:${JSON.stringify(data)}\nid:${id}`,
  );
  return request.write(`${lines.join("\n\n")}\n\n`);
}

function sendFromChat(method) {
  const options = { responseMs: 30_000, onTimeout: assert.fail, failsOnPageHide: true };
  return sendWithTimeouts((init) => fetch(url, init), { method, signal: stop.signal }, options);
}

/** Connect an AI SDK chat until the test ends, and return it with the list of the errors that it has shown. */
async function openChat() {
  const errors = [];
  const chat = createChat(Chat, { id: "c", fetch, onError: (error) => errors.push(error), onRetry() {} });
  stop.signal.addEventListener("abort", chat.connect());
  await advance();
  return { chat, errors };
}

test("a live read is aborted on pagehide, and continues at its offset on pageshow", async () => {
  const onRetry = mock.fn();
  const received = follow(connect({ url, fetch, onRetry }));
  await advance();
  await sendMessage(requests[0], "one", "1");

  await dispatch("pagehide");
  assert.equal(countOpen(), 0);
  await advance(60_000);
  await dispatch("pageshow");
  assert.equal(JSON.parse(requests[1].init.body).streams[0].offset, "1");
  await sendMessage(requests[1], "two", "2");
  assert.deepEqual(received, ["one", "two"]);
  assert.equal(onRetry.mock.callCount(), 0);
});

test("neither an online event nor a new read opens a request in a cached page", async () => {
  const connection = connect({ url, fetch });
  follow(connection);
  await advance();
  await sendMessage(requests[0], "one", "1");
  await dispatch("pagehide");

  await dispatch("online");
  follow(connection);
  follow(connect({ url, fetch }));
  await advance(1000);
  assert.equal(requests.length, 1);
  await dispatch("pageshow");
  assert.equal(countOpen(), 2);
});

test("events without persisted have no effect", async () => {
  follow(connect({ url, fetch }));
  await advance();
  await dispatch("pageshow", { persisted: false });
  await dispatch("pagehide", { persisted: false });
  assert.equal(requests.length, 1);
  assert.equal(countOpen(), 1);
});

test("a multiplexer that has ended is not reopened, and leaves no listener", async () => {
  follow(connect({ url, fetch }));
  follow(connect({ url, fetch }));
  await advance();
  stop.abort();
  await advance();
  await dispatch("pagehide");
  await dispatch("pageshow");
  assert.equal(countOpen(), 0);
  assert.equal(getEventListeners(page, "pagehide").length, 1);
});

test("a plain connection.fetch continues after pagehide", async () => {
  const response = connect({ url, fetch }).fetch(`${url}s`);
  await dispatch("pagehide");
  await requests[0].write("one");
  await requests[0].end();
  assert.equal(await (await response).text(), "one");
});

test("a TanStack AI read fails on pagehide, and its retry waits for pageshow", async () => {
  const onRetry = mock.fn();
  const backend = new Backend("/chat", { fetch, onRetry });
  backend.retry(() => backend.loadHistory(stop.signal), stop.signal).catch(() => {});
  await dispatch("pagehide");
  await advance(1000);
  assert.equal(countOpen(), 0);
  assert.ok(onRetry.mock.calls[0].arguments[0] instanceof TypeError);
  await dispatch("pageshow");
  assert.equal(countOpen(), 1);
});

test("the body of a chat's response fails on pagehide, even while it is not being read", async () => {
  const response = sendFromChat("POST");
  await requests[0].write("one");
  await dispatch("pagehide");
  assert.equal(countOpen(), 0);
  await assert.rejects((await response).text(), TypeError);
});

test("a chat's write continues after pagehide until its response", async () => {
  const response = sendFromChat("POST");
  await dispatch("pagehide");
  assert.equal(countOpen(), 1);
  await requests[0].write("one");
  assert.equal((await response).status, 200);
  assert.equal(countOpen(), 0);
});

test("an AI SDK chat shows no error if pagehide interrupts its first load", async () => {
  const { errors } = await openChat();
  await dispatch("pagehide");
  await advance(1000);
  assert.equal(countOpen(), 0);
  await dispatch("pageshow");
  assert.equal(countOpen(), 1);
  assert.deepEqual(errors, []);
});

test("an AI SDK chat shows no error if pagehide interrupts an answer", async () => {
  const { chat, errors } = await openChat();
  await requests[0].write(JSON.stringify({ keep: 0, messages: [], removedIds: [], responseId: "", cursor: "0" }));
  await requests[0].end();
  chat.sendMessage({ text: "Count." });
  await advance();
  const question = requests.find((request) => request.init.method === "POST");
  await question.write(`data: ${JSON.stringify({ type: "start", messageId: "answer" })}\n\n`);

  await dispatch("pagehide");
  assert.equal(countOpen(), 0);
  await dispatch("pageshow");
  assert.equal(countOpen(), 1);
  assert.deepEqual(errors, []);
});
