// Tests of `createChat` against a scripted backend, in virtual time. tests/interop/ai_sdk uses the real backends.
import assert from "node:assert/strict";
import { afterEach, beforeEach, mock, test } from "node:test";
import { Chat } from "@ai-sdk/react";
import { lastAssistantMessageIsCompleteWithApprovalResponses } from "ai";
import { createChat } from "durable-streams-cluster/ai-sdk";

const EMPTY_HISTORY = { keep: 0, messages: [], removedIds: [], responseId: "", cursor: ".0" };
const textsOf = (messages) => messages.map(({ parts }) => parts.map((part) => part.text).join(""));
const CALL_CHUNK = { type: "tool-input-available", toolCallId: "call", toolName: "pay", input: 1 };
const toEvent = (chunk) => `data: ${JSON.stringify(chunk)}\n\n`;
const question = (text) => ({ id: text, role: "user", parts: [{ type: "text", text }] });
const finish = (answer) => ({ ...answer, metadata: { ...answer.metadata, responseStatus: "finished" } });

beforeEach(() => mock.timers.enable({ apis: ["setTimeout"] }));
afterEach(() => mock.timers.reset());

/** Advance the virtual time, and let promises settle before and after. */
async function advance(durationMs = 0) {
  await new Promise(setImmediate);
  mock.timers.tick(durationMs);
  await new Promise(setImmediate);
}

/** A connected chat whose requests the test answers. */
class Page {
  /** The requests that have been neither answered nor aborted. */
  requests = new Set();
  states = [];

  constructor(options) {
    const fetch = (url, init) =>
      new Promise((resolve, reject) => {
        const request = { ...init, url, resolve };
        this.requests.add(request);
        init.signal.addEventListener("abort", () => {
          this.requests.delete(request);
          reject(init.signal.reason);
        });
      });
    this.chat = createChat(Chat, { id: "c", fetch, onRetry() {}, ...options });
    this.disconnect = this.chat.connect((state) => this.states.push(state));
  }

  /** Answer the page's only request, which must have this URL, and return that request. */
  async respond(url, response) {
    await advance();
    const [request, ...others] = this.requests;
    assert.deepEqual([request?.url, ...others], [url]);
    this.requests.clear();
    request.resolve(response);
    await advance();
    return request;
  }

  async load() {
    await this.respond("/api/chat/c", Response.json(EMPTY_HISTORY));
    return this;
  }

  /** Answer the load that follows the first one with a whole conversation. */
  async reload(messages, responseId = "r1") {
    await this.respond("/api/chat/c?after=.0", Response.json({ ...EMPTY_HISTORY, messages, responseId }));
  }

  /** Begin the response to a send request. Return that request, and the writer of the response's body. */
  async beginAnswer(responseId = "r1") {
    await advance();
    const [{ body }] = this.requests;
    const { readable, writable } = new TextEncoderStream();
    const writer = writable.getWriter();
    const messageMetadata = { responseId, responseStatus: "streaming" };
    const start = { type: "start", messageId: JSON.parse(body).answerId, messageMetadata };
    writer.write(toEvent(start));
    await this.respond("/api/chat", new Response(readable));
    return { body: JSON.parse(body), writer };
  }
}

test("rejects a missing ID and a transport", () => {
  assert.throws(() => createChat(Chat, {}), /chat ID/);
  assert.throws(() => createChat(Chat, { id: "c", transport: {} }), /creates the transport/);
});

test("sends an early message after the history, with the history's proof", async () => {
  const page = new Page();
  page.chat.sendMessage({ text: "new" });
  const messages = [question("old")];
  await page.respond("/api/chat/c", Response.json({ ...EMPTY_HISTORY, messages, responseId: "r0", cursor: "r0.1" }));
  const { body } = await page.beginAnswer();
  assert.deepEqual([body.previousMessageId, textsOf(body.messages), body.lastResponseId], ["old", ["new"], "r0"]);
  assert.deepEqual(page.states, ["loading", "connected"]);
});

test("reports no conflict for an early message that its user has removed", async () => {
  const page = new Page();
  page.chat.sendMessage({ text: "new" });
  await advance();
  page.chat.messages = [];
  await page.respond("/api/chat/c", Response.json({ ...EMPTY_HISTORY, messages: [question("old")], responseId: "r0" }));
  assert.deepEqual([textsOf(page.chat.messages), page.chat.status], [["old"], "ready"]);
});

test("passes the transport's options to every route", async () => {
  const page = new Page({ id: "a/b", api: "/x/?team=1", headers: async () => ({ key: "k" }), credentials: "include" });
  const { headers, credentials } = await page.respond("/x/a%2Fb?team=1", Response.json(EMPTY_HISTORY));
  assert.deepEqual([headers.key, credentials], ["k", "include"]);
  await page.respond("/x/a%2Fb/changes?team=1&after=", Response.json({ responseId: "" }));
});

/** Return a shared view that is receiving an answer with a tool call. */
async function openSharedAnswer(options) {
  const page = new Page({ shareId: "s", ...options });
  const metadata = { responseId: "r1", responseStatus: "streaming" };
  const answer = { id: "a", role: "assistant", parts: [], metadata };
  const history = { ...EMPTY_HISTORY, messages: [question("one"), answer], responseId: "r1" };
  await page.respond("/api/chat/shared/s", Response.json(history));
  const { readable, writable } = new TextEncoderStream();
  const writer = writable.getWriter();
  writer.write(toEvent({ type: "start", messageId: "a", messageMetadata: metadata }) + toEvent(CALL_CHUNK));
  await page.respond("/api/chat/shared/s/stream", new Response(readable));
  return { page, writer, history };
}

test("a shared view shows a tool call, but neither executes nor continues it", async () => {
  const onToolCall = mock.fn();
  const { page, writer } = await openSharedAnswer({ onToolCall, sendAutomaticallyWhen: () => true });
  writer.write(toEvent({ type: "finish", messageMetadata: { responseStatus: "finished" } }));
  writer.close();
  await advance();
  assert.equal(page.chat.lastMessage.parts[0].state, "input-available");
  assert.equal(onToolCall.mock.callCount(), 0);
  assert.equal(page.chat.status, "ready");
});

test("a shared view sends neither a stop nor a message", async () => {
  const { page, history } = await openSharedAnswer();
  page.chat.stop();
  await page.respond("/api/chat/shared/s?after=.0", Response.json(history));
  page.chat.sendMessage({ text: "mine" });
  await page.respond("/api/chat/shared/s?after=.0", Response.json(history));
  assert.match(page.chat.error.message, /read-only/);
});

test("keeps a local change if the backend has only dropped a field of a question", async () => {
  const parts = [{ text: "one", type: "text", providerMetadata: { provider: {} } }];
  const page = new Page({ messages: [{ ...question("one"), parts }] });
  page.chat.messages = [];
  await page.respond("/api/chat/c", Response.json({ ...EMPTY_HISTORY, messages: [question("one")] }));
  assert.deepEqual(page.chat.messages, []);
});

/** Return a page that has loaded two questions, and whose application appends "!" to the text of every message. */
async function openAlteringPage() {
  function prepareSendMessagesRequest({ messages }) {
    for (const { parts } of messages) parts[0].text += "!";
    return { body: { messages: messages.slice(-2), model: "small" } };
  }
  const page = new Page({ prepareSendMessagesRequest });
  const history = { ...EMPTY_HISTORY, messages: [question("one"), question("two")], responseId: "r0" };
  await page.respond("/api/chat/c", Response.json(history));
  return page;
}

test("the application adds fields, and alters only a new question", async () => {
  const page = await openAlteringPage();
  page.chat.sendMessage({ text: "three" });
  const { body } = await page.beginAnswer();
  assert.deepEqual([body.id, body.model, body.previousMessageId, body.removedIds], ["c", "small", "two", []]);
  assert.deepEqual(textsOf(body.messages), ["three!"]);
  assert.deepEqual(textsOf(page.chat.messages), ["one", "two", "three", ""]);
});

test("the application alters an edited question", async () => {
  const page = await openAlteringPage();
  page.chat.sendMessage({ text: "edited", messageId: "one" });
  const { body } = await page.beginAnswer();
  assert.deepEqual([body.previousMessageId, textsOf(body.messages), body.removedIds], ["", ["edited!"], ["two"]]);
});

test("an edit back to an earlier text is altered again", async () => {
  const page = await openAlteringPage();
  for (const [index, text] of ["first", "second", "first"].entries()) {
    page.chat.sendMessage({ text, messageId: "two" });
    const { body } = await page.beginAnswer(`r${index + 1}`);
    assert.deepEqual(textsOf(body.messages), [`${text}!`]);
  }
});

test("sends nothing if the application replaces the question with another message", async () => {
  const page = await new Page({ prepareSendMessagesRequest: () => ({ body: { message: question("***") } }) }).load();
  page.chat.sendMessage({ text: "secret" });
  await advance();
  assert.match(page.chat.error.message, /with its id/);
});

test("the application cannot alter the question of a regeneration", async () => {
  const page = await openAlteringPage();
  page.chat.regenerate();
  const { body } = await page.beginAnswer();
  assert.deepEqual([body.previousMessageId, body.messages], ["two", []]);
});

test("an unsent question goes along as the application has altered it for its own request", async () => {
  const page = await openAlteringPage();
  page.chat.sendMessage({ text: "three" });
  await page.respond("/api/chat", new Response("", { status: 429 }));
  page.chat.sendMessage({ text: "four" });
  const { body } = await page.beginAnswer();
  assert.deepEqual(textsOf(body.messages), ["three!", "four!"]);
});

test("uploads a question that the application has modified in place", async () => {
  const page = await openAlteringPage();
  page.chat.messages[0].parts[0].text = "modified";
  page.chat.regenerate();
  const { body } = await page.beginAnswer();
  assert.deepEqual([textsOf(body.messages.slice(0, 1)), body.messages[1]], [["modified"], "two"]);
});

test("does not upload a tool result that it has just received", async () => {
  const page = await new Page().load();
  page.chat.sendMessage({ text: "one" });
  const { writer } = await page.beginAnswer();
  writer.write(toEvent(CALL_CHUNK) + toEvent({ type: "tool-output-available", toolCallId: "call", output: 1 }));
  await advance();
  page.chat.sendMessage({ text: "two" });
  const { body } = await page.beginAnswer("r2");
  assert.deepEqual(textsOf(body.messages), ["two"]);
});

const APPROVAL_PART = { type: "tool-pay", toolCallId: "call", state: "approval-requested", approval: { id: "p" } };

/** Return a conversation of one question and its answer. */
function turn(responseStatus, parts = [], responseId = "r1") {
  return [question("one"), { id: "a", role: "assistant", parts, metadata: { responseId, responseStatus } }];
}

async function openPage(messages, options) {
  const page = new Page(options);
  await page.respond("/api/chat/c", Response.json({ ...EMPTY_HISTORY, messages, responseId: "r1" }));
  return page;
}

/** Return a page whose regeneration of the first answer has failed in the model, and the earlier messages. */
async function openAfterModelFailure() {
  const second = { id: "b", role: "assistant", parts: [], metadata: { responseId: "r0", responseStatus: "finished" } };
  const messages = [...turn("finished", [{ type: "text", text: "old" }]), question("two"), second];
  const page = await openPage(messages);
  page.chat.regenerate({ messageId: "a" });
  const { body, writer } = await page.beginAnswer("r2");
  writer.write(toEvent({ type: "message-metadata", messageMetadata: { responseStatus: "failed" } }));
  writer.write(toEvent({ type: "error", errorText: "overloaded" }));
  writer.close();
  const load = (stored) => {
    const history = { ...EMPTY_HISTORY, messages: stored, removedIds: [body.answerId], responseId: "r3" };
    return page.respond("/api/chat/c?after=.0", Response.json(history));
  };
  return { page, messages, load };
}

for (const retry of ["regenerate", "sendMessage"]) {
  test(`keeps the error of a regeneration that the backend has undone, and ${retry}() repeats it`, async () => {
    const { page, messages, load } = await openAfterModelFailure();
    await load(messages);
    assert.deepEqual([page.chat.messages, page.chat.error?.message], [messages, "overloaded"]);
    page.chat[retry]();
    const { body } = await page.beginAnswer("r4");
    assert.deepEqual([body.previousMessageId, body.removedIds, body.lastResponseId], ["one", ["a", "two", "b"], "r3"]);
  });
}

test("clears the error of a regeneration whose answer another page has replaced", async () => {
  const { page, messages, load } = await openAfterModelFailure();
  await load([messages[0], { ...messages[1], id: "new" }]);
  assert.equal(page.chat.error, undefined);
});

function setMetadata(chat, index, metadata) {
  chat.messages = chat.messages.with(index, { ...chat.messages[index], metadata });
}

for (const metadata of [{ vote: "up" }, undefined, null, { responseId: null }]) {
  test(`keeps an answer whose metadata has become ${JSON.stringify(metadata)}`, async () => {
    const page = await openPage(turn("finished"));
    setMetadata(page.chat, 1, metadata);
    page.chat.sendMessage({ text: "two" });
    const { body } = await page.beginAnswer("r2");
    assert.deepEqual([body.previousMessageId, body.removedIds], ["a", []]);
  });
}

for (const [metadata, responseId] of [
  [{ vote: "up" }, "r1"],
  [{ responseId: "r0" }, "r0"],
]) {
  test(`uploads an approval for ${responseId} if the metadata is ${JSON.stringify(metadata)}`, async () => {
    const page = await openPage(turn("finished", [APPROVAL_PART]), { sendAutomaticallyWhen: () => true });
    setMetadata(page.chat, 1, metadata);
    page.chat.addToolApprovalResponse({ id: "p", approved: true });
    const { body } = await page.beginAnswer("r2");
    assert.equal(body.messages[0].metadata.responseId, responseId);
  });
}

test("continues an answer whose metadata onFinish has replaced", async () => {
  const onFinish = () => setMetadata(page.chat, 1, {});
  const page = await new Page({ onFinish, sendAutomaticallyWhen: () => true }).load();
  page.chat.sendMessage({ text: "one" });
  const { writer } = await page.beginAnswer();
  writer.write(toEvent({ type: "finish", messageMetadata: { responseStatus: "finished" } }));
  const { body } = await page.beginAnswer("r2");
  assert.deepEqual([body.previousMessageId, body.removedIds], [body.answerId, []]);
});

test("reports an early regeneration of an initial answer whose version is unknown", async () => {
  const messages = turn("finished");
  const page = new Page({ messages: messages.map((message) => ({ ...message, metadata: undefined })) });
  page.chat.regenerate();
  await page.respond("/api/chat/c", Response.json({ ...EMPTY_HISTORY, messages, responseId: "r1" }));
  assert.match(page.chat.error.message, /try again/);
});

test("uploads a question whose metadata has changed", async () => {
  const page = await openPage(turn("finished"));
  setMetadata(page.chat, 0, { isPinned: true });
  page.chat.sendMessage({ text: "two" });
  const { body } = await page.beginAnswer("r2");
  assert.deepEqual(body.messages[0].metadata, { isPinned: true });
});

test("reports and repeats a load that gets no response", async () => {
  const page = new Page();
  await advance(60_000);
  assert.match(page.chat.error.message, /silent/);
  await advance(1000);
  await page.load();
  assert.deepEqual([page.chat.status, page.chat.error], ["ready", undefined]);
});

test("reconnects after a long poll that gets no response", async () => {
  const page = await new Page().load();
  await advance(60_000);
  await advance(1000);
  await page.respond("/api/chat/c?after=.0", Response.json(EMPTY_HISTORY));
  assert.deepEqual(page.states, ["loading", "connected", "reconnecting", "connected"]);
});

test("fails a message that gets no response for a minute, and keeps it for a retry", async () => {
  const page = await new Page().load();
  const { chat } = page;
  chat.sendMessage({ text: "one" });
  await advance(61_000);
  assert.match(chat.error.message, /silent for 60\d{3} ms/);
  assert.deepEqual(textsOf(chat.messages), ["one"]);
  await page.reload([], "");
  chat.regenerate();
  const { body } = await page.beginAnswer();
  assert.deepEqual([textsOf(body.messages), chat.error], [["one"], undefined]);
});

test("holds no other request during an answer, and ends it only after the comments have stopped", async () => {
  const page = await new Page().load();
  page.chat.sendMessage({ text: "one" });
  const { writer } = await page.beginAnswer();
  for (let count = 0; count < 20; count++) {
    writer.write(": keep-alive\n\n");
    await advance(5000);
  }
  assert.deepEqual([page.chat.error, page.requests.size], [undefined, 0]);
  await advance(10_000);
  assert.match(page.chat.error.message, /silent/);
});

test("does not take a truncated response for a complete one", async () => {
  const page = await new Page().load();
  page.chat.sendMessage({ text: "one" });
  const { writer } = await page.beginAnswer();
  writer.close();
  await advance();
  assert.match(page.chat.error.message, /closed during the answer/);
});

test("delivers a stop after a failure, even if the page has disconnected", async () => {
  const page = await new Page().load();
  page.chat.sendMessage({ text: "one" });
  await page.beginAnswer();
  await page.chat.stop();
  page.disconnect();
  await page.respond("/api/chat/c/stop?response_id=r1", new Response("", { status: 502 }));
  await advance(1000);
  await page.respond("/api/chat/c/stop?response_id=r1", new Response(null, { status: 204 }));
});

test("repeats a stop that was redirected to a login page", async () => {
  const page = await new Page().load();
  page.chat.sendMessage({ text: "one" });
  await page.beginAnswer();
  await page.chat.stop();
  await page.respond("/api/chat/c/stop?response_id=r1", new Response("<h1>Log in</h1>"));
  await advance(1000);
  await page.respond("/api/chat/c/stop?response_id=r1", new Response(null, { status: 204 }));
});

test("keeps a greeting when an empty chat loads", async () => {
  const { chat } = await new Page({ messages: [{ ...question("Hello"), role: "assistant" }] }).load();
  assert.deepEqual(textsOf(chat.messages), ["Hello"]);
});

test("sends a rate-limited message again, even if the application sends only the last message", async () => {
  const prepareSendMessagesRequest = ({ id, messages }) => ({ body: { id, message: messages.at(-1) } });
  const page = await new Page({ prepareSendMessagesRequest }).load();
  page.chat.sendMessage({ text: "one" });
  await page.respond("/api/chat", new Response("", { status: 429 }));
  page.chat.sendMessage({ text: "two" });
  const { body } = await page.beginAnswer();
  assert.deepEqual(textsOf(body.messages), ["one", "two"]);
});

test("reports that a change from elsewhere has discarded a failed edit", async () => {
  const page = new Page();
  await page.respond("/api/chat/c", Response.json({ ...EMPTY_HISTORY, messages: [question("one")] }));
  page.chat.sendMessage({ text: "edited", messageId: "one" });
  await page.respond("/api/chat", new Response("", { status: 503 }));
  await page.reload([question("one"), question("two")]);
  assert.match(page.chat.error.message, /another tab/);
});

test("does not replay a tool that has thrown, even after clearError", async () => {
  const page = await new Page({ onToolCall: () => assert.fail("broken tool") }).load();
  page.chat.sendMessage({ text: "one" });
  const { writer } = await page.beginAnswer();
  writer.write(toEvent(CALL_CHUNK));
  await advance();
  page.chat.clearError();
  await page.reload([page.chat.messages[0], finish(page.chat.lastMessage)]);
  await page.respond("/api/chat/c/changes?after=r1", Response.json({ responseId: "r1" }));
});

test("does not run a tool again after its result was rate-limited", async () => {
  const onToolCall = mock.fn(() => void page.chat.addToolOutput({ tool: "pay", toolCallId: "call", output: "paid" }));
  const page = await new Page({ onToolCall, sendAutomaticallyWhen: () => true }).load();
  page.chat.sendMessage({ text: "one" });
  const { writer } = await page.beginAnswer();
  writer.write(toEvent(CALL_CHUNK) + toEvent({ type: "finish", messageMetadata: { responseStatus: "finished" } }));
  writer.close();
  await page.respond("/api/chat", new Response("", { status: 429 }));
  page.chat.clearError();
  const parts = [{ type: "tool-pay", toolCallId: "call", state: "input-available", input: 1 }];
  await page.reload([page.chat.messages[0], { ...page.chat.lastMessage, parts }]);
  // A request for the answer's stream would replay the call.
  await page.respond("/api/chat/c/changes?after=r1", Response.json({ responseId: "r1" }));
  page.chat.sendMessage();
  const { body } = await page.beginAnswer("r2");
  assert.deepEqual([body.messages.at(-1).parts[0].output, onToolCall.mock.callCount()], ["paid", 1]);
});

test("sends an approval automatically once an interrupted answer has been recovered", async () => {
  const page = await new Page({ sendAutomaticallyWhen: () => true }).load();
  page.chat.sendMessage({ text: "one" });
  const { writer } = await page.beginAnswer();
  writer.write(toEvent(CALL_CHUNK) + toEvent({ type: "tool-approval-request", toolCallId: "call", approvalId: "a" }));
  await advance();
  const stored = [page.chat.messages[0], finish(page.chat.lastMessage)];
  await page.chat.addToolApprovalResponse({ id: "a", approved: true });
  writer.close();
  await advance(1000);
  await page.reload(stored);
  const { body } = await page.beginAnswer("r2");
  assert.equal(body.messages.at(-1).parts[0].approval.approved, true);
});

test("follows the answer of a lost response if the user retries after a stop", async () => {
  const page = await new Page().load();
  page.chat.sendMessage({ text: "one" });
  const { body } = await page.respond("/api/chat", new Response("", { status: 502 }));
  await page.chat.stop();
  page.chat.regenerate();
  await page.respond("/api/chat", new Response("", { status: 409 }));
  const { messages, answerId } = JSON.parse(body);
  const metadata = { responseId: "r1", responseStatus: "streaming" };
  const stored = [...messages, { id: answerId, role: "assistant", metadata, parts: [] }];
  await page.reload(stored);
  await page.reload(stored);
  await page.respond("/api/chat/c/stream", new Response(null, { status: 204 }));
});

test("executes the tools of a finished answer if a failed request has followed the stop", async () => {
  const page = await new Page().load();
  page.chat.sendMessage({ text: "one" });
  const { body } = await page.respond("/api/chat", new Response("", { status: 502 }));
  page.chat.regenerate();
  await page.respond("/api/chat", new Response("", { status: 409 }));
  await page.chat.stop(); // With a queue, `regenerate` does this by itself.
  page.chat.regenerate();
  await page.respond("/api/chat", new Response("", { status: 409 }));
  const { messages, answerId } = JSON.parse(body);
  const parts = [{ type: "tool-pay", toolCallId: "call", state: "input-available", input: 1 }];
  const answer = finish({ id: answerId, role: "assistant", metadata: { responseId: "r1" }, parts });
  const moderate = (text) => [{ ...question(text), id: messages[0].id }, answer];
  await page.reload(moderate("first update"), "u1");
  await page.respond("/api/chat/c/stop?response_id=r1", new Response(null, { status: 204 }));
  await page.reload(moderate("second update"), "u2");
  assert.equal(page.chat.status, "ready");
  await page.respond("/api/chat/c/stream", new Response(null, { status: 204 }));
});

test("makes no request after it has been disconnected", async () => {
  const page = await new Page().load();
  page.disconnect();
  await advance(1000);
  assert.equal(page.requests.size, 0);
});

/** Assert that a disconnected page keeps its questions with an error, and makes no further request. */
async function assertUnsent(page, texts) {
  await advance(1000);
  assert.equal(page.requests.size, 0);
  assert.deepEqual(textsOf(page.chat.messages), texts);
  assert.match(page.chat.error.message, /you had left the chat/);
}

for (const hasFailed of [false, true]) {
  test(`does not send a message after a disconnect during a ${hasFailed ? "failed" : "slow"} first load`, async () => {
    const page = new Page();
    page.chat.sendMessage({ text: "one" });
    await advance();
    if (hasFailed) await page.respond("/api/chat/c", new Response("", { status: 503 }));
    page.disconnect();
    await assertUnsent(page, ["one"]);
  });
}

test("does not repeat a conflicting message after a disconnect", async () => {
  const page = await new Page().load();
  page.chat.sendMessage({ text: "one" });
  await advance();
  page.disconnect();
  await page.respond("/api/chat", new Response("", { status: 409 }));
  await assertUnsent(page, ["one"]);
});

test("does not send a message after a disconnect during the previous request", async () => {
  const page = await new Page().load();
  page.chat.sendMessage({ text: "one" });
  await advance();
  page.chat.sendMessage({ text: "two" });
  await advance();
  page.disconnect();
  await page.respond("/api/chat", new Response("", { status: 503 }));
  await assertUnsent(page, ["one", "two"]);
});

test("sends a message that needs no wait, although a disconnect follows at once", async () => {
  const page = await new Page().load();
  page.chat.sendMessage({ text: "one" });
  page.disconnect();
  const { body } = await page.beginAnswer();
  assert.deepEqual(textsOf(body.messages), ["one"]);
  assert.equal(page.chat.error, undefined);
});

test("keeps a waiting message if the chat is connected again at once, as in StrictMode", async () => {
  const page = new Page();
  page.chat.sendMessage({ text: "one" });
  await advance();
  page.disconnect();
  page.chat.connect();
  await page.load();
  const { body } = await page.beginAnswer();
  assert.deepEqual(textsOf(body.messages), ["one"]);
});

// Failed regenerations

const TEXT_PART = { type: "text", text: "answer" };
const SECOND_ANSWER = { ...turn("finished", [TEXT_PART], "r0")[1], id: "b" };
const TWO_TURNS = [...turn("finished", [TEXT_PART]), question("two"), SECOND_ANSWER];

/** Return a page whose regeneration of the first answer has failed. */
async function failRegeneration(messages, status = 503) {
  const page = await openPage(messages);
  page.chat.regenerate({ messageId: "a" });
  await page.respond("/api/chat", new Response("failed", { status }));
  return page;
}

for (const status of [422, 429, 503]) {
  test(`restores the messages after a regeneration has failed with status ${status}`, async () => {
    const page = await failRegeneration(TWO_TURNS, status);
    assert.deepEqual(page.chat.messages, TWO_TURNS);
    await page.reload(TWO_TURNS);
    assert.equal(page.chat.error.statusCode, status);
    page.chat.sendMessage({ text: "three" });
    const { body } = await page.beginAnswer("r2");
    assert.deepEqual([body.previousMessageId, textsOf(body.messages), body.removedIds], ["b", ["three"], []]);
  });
}

test("restores an answer that the application has removed for a regeneration, as assistant-ui does", async () => {
  const page = await openPage(TWO_TURNS);
  page.chat.messages = page.chat.messages.slice(0, -1);
  page.chat.regenerate();
  await page.respond("/api/chat", new Response("", { status: 503 }));
  assert.deepEqual(page.chat.messages, TWO_TURNS);
});

test("restores the text of an answer that no history has had yet", async () => {
  const page = await new Page().load();
  page.chat.sendMessage({ text: "one" });
  const { writer } = await page.beginAnswer();
  writer.write(toEvent({ type: "text-start", id: "t" }) + toEvent({ type: "text-delta", id: "t", delta: "half" }));
  writer.close();
  await advance();
  page.chat.regenerate();
  await page.respond("/api/chat", new Response("", { status: 502 }));
  assert.deepEqual(textsOf(page.chat.messages), ["one", "half"]);
});

for (const status of [409, 502]) {
  test(`restores the answer if a message overtakes a regeneration that gets status ${status}`, async () => {
    const page = await openPage(TWO_TURNS);
    page.chat.regenerate();
    await advance();
    const fail = () => page.respond("/api/chat", new Response("", { status }));
    // After status 409, the regeneration waits for a load.
    if (status === 409) await fail();
    page.chat.sendMessage({ text: "three" });
    if (status === 502) await fail();
    const { body } = await page.beginAnswer("r2");
    assert.deepEqual([body.previousMessageId, textsOf(body.messages), body.removedIds], ["b", ["three"], []]);
  });
}

test("a regeneration that replaces a failing one still removes the answer", async () => {
  const page = await openPage(TWO_TURNS);
  page.chat.regenerate();
  await advance();
  page.chat.regenerate();
  await page.respond("/api/chat", new Response("", { status: 502 }));
  await page.beginAnswer("r2");
  assert.deepEqual(textsOf(page.chat.messages), ["one", "answer", "two", ""]);
});

for (const method of ["regenerate", "sendMessage"]) {
  test(`${method}() repeats a failed regeneration of an earlier answer`, async () => {
    const page = await failRegeneration(TWO_TURNS);
    page.chat[method]();
    const { body } = await page.beginAnswer("r2");
    assert.deepEqual([body.trigger, body.removedIds], ["regenerate-message", ["a", "two", "b"]]);
  });
}

for (const [name, prepare] of Object.entries({
  clearError: (chat) => chat.clearError(),
  "the removal of the last answer": (chat) => {
    chat.messages = chat.messages.slice(0, -1);
  },
})) {
  test(`regenerate() does not repeat a failed regeneration after ${name}`, async () => {
    const page = await failRegeneration(TWO_TURNS);
    prepare(page.chat);
    page.chat.regenerate();
    const { body } = await page.beginAnswer("r2");
    assert.deepEqual(body.removedIds, ["b"]);
  });
}

test("sendMessage() continues a failed answer that has been restored", async () => {
  const page = await failRegeneration(turn("failed", [TEXT_PART]));
  page.chat.sendMessage();
  const { body } = await page.beginAnswer("r2");
  assert.deepEqual([body.answerId, body.removedIds], ["a", []]);
});

test("the answer of a regeneration whose response was lost replaces the restored one", async () => {
  const page = await failRegeneration(turn("finished", [TEXT_PART]));
  const stored = [question("one"), SECOND_ANSWER];
  await page.reload(stored, "r0");
  assert.deepEqual([page.chat.messages, page.chat.error], [stored, undefined]);
});

test("a restored answer with an unsent decision keeps the error when an earlier message changes", async () => {
  const stored = turn("finished", [APPROVAL_PART]);
  const page = await openPage(stored, { sendAutomaticallyWhen: () => true });
  page.chat.addToolApprovalResponse({ id: "p", approved: false });
  await page.respond("/api/chat", new Response("", { status: 503 }));
  page.chat.regenerate();
  await page.respond("/api/chat", new Response("", { status: 503 }));
  await page.reload([{ ...stored[0], metadata: { label: 1 } }, stored[1]], "u1");
  assert.equal(page.chat.lastMessage.parts[0].state, "approval-responded");
  assert.equal(page.chat.error?.statusCode, 503);
  page.chat.sendMessage();
  const { body } = await page.beginAnswer("r2");
  assert.equal(body.messages.at(-1).parts[0].approval.approved, false);
});

// Failed edits

const TWO_TEXTS = textsOf(TWO_TURNS);
const EDITED_TURN = [
  { ...question("edited"), id: "one" },
  { ...SECOND_ANSWER, id: "c" },
];
const EDITS = {
  "an edit": (chat) => chat.sendMessage({ text: "edited", messageId: "one" }),
  "an edit by assistant-ui": (chat) => {
    chat.messages = [];
    chat.sendMessage({ text: "edited" });
  },
};

/** Return a page whose edit of the first question has failed. */
async function failEdit({ edit = EDITS["an edit"], status = 503, ...options } = {}) {
  const page = await openPage(TWO_TURNS, options);
  edit(page.chat);
  await page.respond("/api/chat", new Response("failed", { status }));
  return page;
}

/** Check that the next request only adds these questions to `TWO_TURNS`. */
async function assertAppends(page, texts) {
  const { body } = await page.beginAnswer("r2");
  assert.deepEqual([body.previousMessageId, textsOf(body.messages), body.removedIds], ["b", texts, []]);
}

for (const [name, edit] of Object.entries(EDITS)) {
  test(`restores the turns after ${name} has failed, and keeps its text as an unsent question`, async () => {
    const page = await failEdit({ edit });
    await page.reload(TWO_TURNS);
    assert.deepEqual(textsOf(page.chat.messages), [...TWO_TEXTS, "edited"]);
    assert.equal(page.chat.error.statusCode, 503);
    page.chat.sendMessage({ text: "three" });
    await assertAppends(page, ["edited", "three"]);
  });

  test(`keeps the turns if a message overtakes ${name} that fails`, async () => {
    const page = await openPage(TWO_TURNS);
    edit(page.chat);
    await advance();
    page.chat.sendMessage({ text: "three" });
    await page.respond("/api/chat", new Response("", { status: 503 }));
    await assertAppends(page, ["edited", "three"]);
  });

  for (const [method, retry] of Object.entries({
    "regenerate()": (chat) => chat.regenerate(),
    "regenerate({ messageId })": (chat) => chat.regenerate({ messageId: chat.lastMessage.id }),
    "sendMessage()": (chat) => chat.sendMessage(),
  })) {
    test(`${method} repeats ${name} that has failed twice`, async () => {
      const page = await failEdit({ edit });
      retry(page.chat);
      await page.respond("/api/chat", new Response("", { status: 503 }));
      assert.deepEqual(textsOf(page.chat.messages), [...TWO_TEXTS, "edited"]);
      retry(page.chat);
      const { body } = await page.beginAnswer("r2");
      assert.deepEqual([textsOf(body.messages), body.removedIds.slice(-3)], [["edited"], ["a", "two", "b"]]);
      assert.deepEqual(textsOf(page.chat.messages), ["edited", ""]);
    });
  }
}

test("the next message discards a refused edit", async () => {
  const page = await failEdit({ status: 422 });
  assert.deepEqual(textsOf(page.chat.messages), [...TWO_TEXTS, "edited"]);
  page.chat.sendMessage({ text: "three" });
  await assertAppends(page, ["three"]);
});

test("a failed edit goes along as the application has altered it", async () => {
  function prepareSendMessagesRequest({ messages }) {
    messages.at(-1).parts[0].text += "!";
    return { body: { messages } };
  }
  const page = await failEdit({ prepareSendMessagesRequest });
  page.chat.sendMessage({ text: "three" });
  await assertAppends(page, ["edited!", "three!"]);
});

test("regenerate() does not repeat a failed edit after the chat has changed", async () => {
  const page = await failEdit();
  await page.reload([...TWO_TURNS, question("other")], "u1");
  page.chat.regenerate();
  const { body } = await page.beginAnswer("r2");
  assert.deepEqual([body.previousMessageId, textsOf(body.messages), body.removedIds], ["other", ["edited"], []]);
});

test("an edit whose response was lost replaces the restored turns and its unsent question", async () => {
  const page = await failEdit();
  await page.reload(EDITED_TURN, "r0");
  assert.deepEqual([page.chat.messages, page.chat.error], [EDITED_TURN, undefined]);
});

test("the next message does not repeat an edit whose response was lost", async () => {
  const page = await failEdit();
  page.chat.sendMessage({ text: "three" });
  await page.respond("/api/chat", new Response("", { status: 409 }));
  await page.reload(EDITED_TURN, "r0");
  const { body } = await page.beginAnswer("r2");
  assert.deepEqual([body.previousMessageId, textsOf(body.messages), body.removedIds], ["c", ["three"], []]);
});

// Several members

const CLIENT_PART = { type: "tool-locate", toolCallId: "other", state: "input-available", input: 1 };
const RESULT_PART = { ...CLIENT_PART, state: "output-available", output: 1 };
const FINISH_CHUNK = { type: "finish", messageMetadata: { responseStatus: "finished" } };
const HAS_QUEUE = "experimental_queuedMessages" in Chat.prototype;

/** A page whose chat ends with another member's answer. */
class MemberPage extends Page {
  #historyUrl = "/api/chat/c";

  async show(responseStatus, parts = [], responseId = "r1") {
    const messages = turn(responseStatus, parts, responseId);
    const history = { ...EMPTY_HISTORY, messages, responseId, isOwnResponse: false };
    await this.respond(this.#historyUrl, Response.json(history));
    this.#historyUrl = "/api/chat/c?after=.0";
    return this;
  }

  /** Load and resume an answer in flight. */
  async follow(responseId = "r1") {
    await this.show("streaming", [], responseId);
    const { readable, writable } = new TextEncoderStream();
    this.writer = writable.getWriter();
    this.write({ type: "start", messageId: "a", messageMetadata: { responseId, responseStatus: "streaming" } });
    await this.respond("/api/chat/c/stream", new Response(readable));
    return this;
  }

  write(...chunks) {
    this.writer.write(chunks.map(toEvent).join(""));
  }

  refuse() {
    return this.respond("/api/chat", new Response("in progress", { status: 423 }));
  }

  /** Send a question during the answer, and advance to the next poll. */
  async ask() {
    this.chat.sendMessage({ text: "two" });
    await this.refuse();
    await this.show("streaming");
    assert.deepEqual([this.chat.status, this.requests.size], ["submitted", 0]);
    await advance(1000);
  }

  notify(after, responseId) {
    return this.respond(`/api/chat/c/changes?after=${after}`, Response.json({ responseId }));
  }
}

test("does not send a question after a disconnect during its wait for another member", async () => {
  const page = await new MemberPage().follow();
  await page.ask();
  const texts = textsOf(page.chat.messages);
  page.disconnect();
  await assertUnsent(page, texts);
});

test("does not start to wait for another member after a disconnect", async () => {
  const page = await new MemberPage().follow();
  page.chat.sendMessage({ text: "two" });
  await advance();
  const texts = textsOf(page.chat.messages);
  page.disconnect();
  await page.refuse();
  await assertUnsent(page, texts);
});

test("sends a question that waits for another member after a disconnect, with keepWaiting", async () => {
  const page = await new MemberPage({ keepWaiting: true }).follow();
  await page.ask();
  page.disconnect();
  await advance();
  await page.show("finished");
  const { body } = await page.beginAnswer("r2");
  assert.deepEqual(textsOf(body.messages), ["two"]);
});

test("follows another member's answer, but neither executes nor continues it", async () => {
  const onToolCall = mock.fn();
  const page = await new MemberPage({ onToolCall, sendAutomaticallyWhen: () => true }).follow();
  page.write(CALL_CHUNK, FINISH_CHUNK);
  await page.show("finished", [CLIENT_PART]);
  await page.chat.addToolOutput({ toolCallId: "other", output: 1 });
  await page.notify("r1", "r1");
  assert.equal(onToolCall.mock.callCount(), 0);
});

for (const approved of [true, false]) {
  test(`completes another member's step after the decision ${approved}, and owns the next response`, async () => {
    const toolNames = [];
    function onToolCall({ toolCall: { toolName, toolCallId } }) {
      toolNames.push(toolName);
      if (toolName === "locate") page.chat.addToolOutput({ toolCallId, output: "Oslo" });
    }
    const sendAutomaticallyWhen = lastAssistantMessageIsCompleteWithApprovalResponses;
    const page = new MemberPage({ onToolCall, sendAutomaticallyWhen });
    await page.show("finished", [APPROVAL_PART, CLIENT_PART]);
    page.chat.addToolApprovalResponse({ id: "p", approved });
    const { body, writer } = await page.beginAnswer("r2");
    const [decided, executed] = body.messages[0].parts;
    assert.deepEqual([decided.approval.approved, executed.output], [approved, "Oslo"]);
    writer.write(toEvent({ ...CALL_CHUNK, toolCallId: "next", toolName: "next" }));
    await advance();
    assert.deepEqual(toolNames, approved ? ["pay", "locate", "next"] : ["locate", "next"]);
  });
}

test("runs each client tool of another member's step once", async () => {
  const callIds = [];
  const onToolCall = ({ toolCall }) => callIds.push(toolCall.toolCallId);
  const sendAutomaticallyWhen = lastAssistantMessageIsCompleteWithApprovalResponses;
  const page = new MemberPage({ onToolCall, sendAutomaticallyWhen });
  await page.show("finished", [APPROVAL_PART, CLIENT_PART, { ...CLIENT_PART, toolCallId: "slow" }]);
  page.chat.addToolApprovalResponse({ id: "p", approved: false });
  for (const toolCallId of ["other", "slow"]) {
    await advance();
    page.chat.addToolOutput({ toolCallId, output: 1 });
  }
  await page.beginAnswer("r2");
  assert.deepEqual(callIds, ["other", "slow"]);
});

test("follows the member who has decided the same approval first", async () => {
  const page = await new MemberPage({ sendAutomaticallyWhen: () => true }).show("finished", [APPROVAL_PART]);
  page.chat.addToolApprovalResponse({ id: "p", approved: true });
  await page.refuse();
  const parts = [{ ...APPROVAL_PART, state: "output-available", approval: { id: "p", approved: true } }];
  await page.show("finished", parts, "r2");
  await page.show("finished", parts, "r2");
  await page.notify("r2", "r2");
  assert.equal(page.chat.error, undefined);
});

for (const [approved, responseStatus, isConflict] of [
  [true, "streaming", false],
  [false, "streaming", true],
  [true, "finished", true],
]) {
  const outcome = isConflict ? "a conflict" : "no conflict";
  test(`reports ${outcome} for the decision ${approved} if a ${responseStatus} answer omits its call`, async () => {
    const page = await new MemberPage({ sendAutomaticallyWhen: () => true }).show("finished", [APPROVAL_PART]);
    page.chat.addToolApprovalResponse({ id: "p", approved });
    await page.refuse();
    await page.show(responseStatus, [], "r2");
    if (isConflict) assert.match(page.chat.error.message, /changed in another tab/);
    else assert.equal(page.chat.error, undefined);
  });
}

test("continues another member's failed answer only on request", async () => {
  const page = await new MemberPage({ sendAutomaticallyWhen: () => true }).show("failed");
  await page.notify("r1", "r1");
  page.chat.sendMessage();
  const { body } = await page.beginAnswer("r2");
  assert.deepEqual([body.answerId, page.chat.error], ["a", undefined]);
});

test("clears the error of a failed answer that is continued elsewhere", async () => {
  const page = await new MemberPage().show("failed");
  assert.equal(page.chat.status, "error");
  await page.notify("r1", "r2");
  await page.follow("r2");
  assert.deepEqual([page.chat.error, page.chat.lastMessage.metadata.responseId], [undefined, "r2"]);
});

for (const [name, status, parts] of [
  ["was stopped", "stopped", [RESULT_PART]],
  ["has a call only in an earlier step", "finished", [RESULT_PART, { type: "step-start" }]],
  ["has completed a hosted call", "finished", [{ ...RESULT_PART, providerExecuted: true }]],
]) {
  test(`sends a waiting question after an answer that ${name}`, async () => {
    const page = await new MemberPage().follow();
    await page.ask();
    await page.show(status, parts, "r2");
    const { body } = await page.beginAnswer("r3");
    assert.deepEqual([textsOf(body.messages), body.lastResponseId, body.removedIds], [["two"], "r2", []]);
  });
}

for (const [name, status, parts] of [
  ["has failed", "failed", []],
  ["needs an approval", "finished", [APPROVAL_PART]],
  ["needs a client tool", "finished", [CLIENT_PART]],
  ["ends with a tool result", "finished", [RESULT_PART]],
]) {
  test(`keeps a waiting question after an answer that ${name}`, async () => {
    const page = await new MemberPage().follow();
    await page.ask();
    await page.show(status, parts);
    await page.show(status, parts);
    assert.match(page.chat.error.message, /was not sent/);
    page.chat.sendMessage({ text: "three" });
    const { body } = await page.beginAnswer("r2");
    assert.deepEqual(textsOf(body.messages), ["two", "three"]);
  });
}

const UNSENT_TEXT = "Your message was not sent, because another member's answer had not finished. Send it again.";

/** Return a page whose question has stayed unsent, because the answer waits for these calls. */
async function openKeptQuestion(parts, options) {
  const sendAutomaticallyWhen = lastAssistantMessageIsCompleteWithApprovalResponses;
  const page = await new MemberPage({ sendAutomaticallyWhen, ...options }).follow();
  await page.ask();
  await page.show("finished", parts);
  return page.show("finished", parts);
}

function assertKeepsQuestion({ chat }, errorText = UNSENT_TEXT) {
  assert.deepEqual([textsOf(chat.messages), chat.error?.message], [["one", "", "two"], errorText]);
}

/** Check that the page sends only a decision, and shows its unsent question after the response. */
async function assertSendsDecision(page, approved) {
  const { body, writer } = await page.beginAnswer("r2");
  assert.deepEqual([body.answerId, body.messages.length, body.removedIds], ["a", 1, []]);
  assert.equal(body.messages[0].parts[0].approval.approved, approved);
  writer.write(toEvent({ type: "tool-output-available", toolCallId: "call", output: 1 }) + toEvent(FINISH_CHUNK));
  await page.reload(turn("finished", [], "r2"), "r2");
  assertKeepsQuestion(page);
}

for (const approved of [true, false]) {
  test(`sends the decision ${approved} without the unsent question`, async () => {
    const page = await openKeptQuestion([APPROVAL_PART]);
    page.chat.addToolApprovalResponse({ id: "p", approved });
    await assertSendsDecision(page, approved);
  });
}

test("sends a decision on request without the unsent question", async () => {
  const page = await openKeptQuestion([APPROVAL_PART], { sendAutomaticallyWhen: undefined });
  await page.chat.addToolApprovalResponse({ id: "p", approved: true });
  page.chat.sendMessage();
  await assertSendsDecision(page, true);
});

test("shows the unsent question until the decided step is complete", async () => {
  const onToolCall = mock.fn();
  const page = await openKeptQuestion([APPROVAL_PART, CLIENT_PART], { onToolCall });
  await page.chat.addToolApprovalResponse({ id: "p", approved: false });
  assert.equal(onToolCall.mock.callCount(), 1);
  assertKeepsQuestion(page);
  page.chat.addToolOutput({ toolCallId: "other", output: 1 });
  await assertSendsDecision(page, false);
});

test("sends a decision that the user has made during the wait", async () => {
  const sendAutomaticallyWhen = lastAssistantMessageIsCompleteWithApprovalResponses;
  const page = await new MemberPage({ sendAutomaticallyWhen }).follow();
  await page.ask();
  await page.show("streaming", [APPROVAL_PART]);
  await page.chat.addToolApprovalResponse({ id: "p", approved: false });
  await advance(1000);
  await page.show("finished", [APPROVAL_PART]);
  await page.show("finished", [APPROVAL_PART]);
  await assertSendsDecision(page, false);
});

test("keeps the unsent question if the decision fails, and repeats that only on request", async () => {
  const page = await openKeptQuestion([APPROVAL_PART]);
  page.chat.addToolApprovalResponse({ id: "p", approved: true });
  await page.respond("/api/chat", new Response("unavailable", { status: 503 }));
  await page.show("finished", [APPROVAL_PART]);
  await page.notify("r1", "r1");
  assertKeepsQuestion(page, "unavailable");
  page.chat.sendMessage();
  const { body } = await page.beginAnswer("r2");
  assert.equal(body.answerId, "a");
});

test("a message during the continuation also sends the unsent question", async () => {
  const page = await openKeptQuestion([APPROVAL_PART]);
  page.chat.addToolApprovalResponse({ id: "p", approved: true });
  await page.beginAnswer("r2");
  page.chat.sendMessage({ text: "three" });
  const { body } = await page.beginAnswer("r3");
  assert.deepEqual(textsOf(body.messages), ["two", "three"]);
});

test("reverts a removal during another member's answer, and keeps its question", async () => {
  const page = await new MemberPage().follow();
  page.chat.messages = [];
  page.chat.sendMessage({ text: "two" });
  await page.refuse();
  await page.show("streaming");
  await page.show("finished");
  assertKeepsQuestion(page);
  page.chat.sendMessage({ text: "three" });
  const { body } = await page.beginAnswer("r2");
  assert.deepEqual([textsOf(body.messages), body.removedIds], [["two", "three"], []]);
});

test("a waiting question does not create a deleted chat again", async () => {
  const page = await new MemberPage().follow();
  await page.ask();
  await page.reload([], "");
  await page.reload([], "");
  await page.notify("", "");
  assert.deepEqual([textsOf(page.chat.messages), page.chat.error.message], [["two"], "The chat was deleted."]);
});

test("checks the answer again if a question that has waited meets a conflict", async () => {
  const page = await new MemberPage().follow();
  await page.ask();
  await page.show("stopped");
  await page.respond("/api/chat", new Response("", { status: 409 }));
  await page.show("finished", [APPROVAL_PART], "r2");
  assert.match(page.chat.error.message, /was not sent/);
});

test("gives up if the backend refuses a question although no answer is in flight", async () => {
  const page = await new MemberPage().show("finished");
  page.chat.sendMessage({ text: "two" });
  for (let count = 0; count < 5; count++) {
    await page.refuse();
    await page.show("finished");
  }
  assert.equal(page.chat.error.statusCode, 423);
});

test("a stop cancels only the wait, and a second stop ends the answer", async () => {
  const page = await new MemberPage().follow();
  await page.ask();
  await page.chat.stop();
  await page.show("streaming");
  await page.show("streaming");
  assert.match(page.chat.error.message, /was not sent/);
  assert.deepEqual(textsOf(page.chat.messages), ["one", "", "two"]);
  await page.chat.stop();
  await page.respond("/api/chat/c/stop?response_id=r1", new Response(null, { status: 204 }));
});

test("delivers the stop of another member's answer before the next question", async () => {
  const page = await new MemberPage().follow();
  await page.chat.stop();
  await page.respond("/api/chat/c/stop?response_id=r1", new Response("", { status: 502 }));
  page.chat.sendMessage({ text: "two" });
  await page.respond("/api/chat/c/stop?response_id=r1", new Response(null, { status: 204 }));
  await page.beginAnswer("r2");
});

for (const [name, rewrite] of [
  ["an edit", (chat) => chat.sendMessage({ text: "edited", messageId: "one" })],
  ["a regeneration", (chat) => chat.regenerate()],
]) {
  for (const hasQueue of [false, true]) {
    test(`${name} fails during another member's answer, and removes nothing (queue: ${hasQueue})`, async () => {
      const page = await new MemberPage({ experimental_queue: hasQueue }).follow();
      rewrite(page.chat);
      await page.refuse();
      await page.show("streaming");
      await page.show("finished");
      assert.equal(page.chat.error.statusCode, 423);
      page.chat.sendMessage({ text: "two" });
      const { body } = await page.beginAnswer("r2");
      assert.deepEqual([textsOf(body.messages), body.removedIds], [["two"], []]);
    });
  }
}

test("a queued question does not interrupt another member's run between two responses", async () => {
  const page = await new MemberPage({ experimental_queue: true }).follow();
  page.chat.sendMessage({ text: "two" });
  await advance();
  if (HAS_QUEUE) {
    page.write(CALL_CHUNK, { type: "tool-output-available", toolCallId: "call", output: 1 }, FINISH_CHUNK);
  } else {
    await page.refuse(); // Version 6 sends the question at once.
  }
  await page.show("finished", [RESULT_PART]);
  assert.match(page.chat.error.message, /was not sent/);
  page.chat.regenerate();
  await page.beginAnswer("r2");
});

test("a message resumes the queue after another member's answer has failed", async () => {
  const page = await new MemberPage({ experimental_queue: true }).follow();
  page.chat.sendMessage({ text: "two" });
  await advance();
  if (HAS_QUEUE) {
    const messageMetadata = { responseStatus: "failed" };
    page.write({ type: "message-metadata", messageMetadata }, { type: "error", errorText: "failed" });
  } else {
    await page.refuse();
  }
  await page.show("failed");
  page.chat.sendMessage({ text: "three" });
  const { body } = await page.beginAnswer("r2");
  assert.equal(textsOf(body.messages)[0], "two");
});
