// The examples of docs/reference/javascript-server.md and `proxyFetch`, with the real frameworks and a fake model.
import assert from "node:assert/strict";
import { EventEmitter, once } from "node:events";
import { createServer } from "node:http";
import { after, describe, it } from "node:test";
import { createOpenAI } from "@ai-sdk/openai";
import { toDurableStreamResponse } from "@durable-streams/aisdk-transport";
import * as transport from "@durable-streams/tanstack-ai-transport";
import { chat, toolDefinition } from "@tanstack/ai";
import { ChatClient } from "@tanstack/ai-client";
import { createOpenaiChatCompletions } from "@tanstack/ai-openai";
import { convertToModelMessages, jsonSchema, readUIMessageStream, streamText } from "ai";
import * as server from "durable-streams-cluster/server";
import { eventually } from "./eventually.mjs";

const [url, secret, examplesJson] = process.argv.slice(2);
const examples = JSON.parse(examplesJson);
const cluster = new server.Cluster({ url });
const proxyUrl = new URL("/v1/proxy", url);
const EMPTY_SCHEMA = { type: "object", properties: {} };
const AsyncFunction = (async () => {}).constructor;
const runExample = (code, scope) => new AsyncFunction(...Object.keys(scope), code)(...Object.values(scope));

/**
 * The model. It calls a tool for the question "search", falls silent after one token for "long", ends there for
 * "truncated", and otherwise answers with the number of the call.
 * A test responds itself to a request for `/manual`, which `upstream` emits.
 */
const calls = [];
const upstream = new EventEmitter();
const model = createServer(async (request, response) => {
  const body = Buffer.concat(await request.toArray()).toString();
  if (request.url === "/manual") return upstream.emit("request", response, request, body);
  const { messages } = JSON.parse(body);
  const id = `call${calls.push({ messages, closed: once(response, "close") })}`;
  function send(delta, finish_reason = null) {
    response.write(`data: ${JSON.stringify({ id, choices: [{ index: 0, delta, finish_reason }] })}\n\n`);
  }
  response.writeHead(200, { "Content-Type": "text/event-stream" });
  const question = messages.at(-1).content;
  const toolCall = { index: 0, id, type: "function", function: { name: "search", arguments: "{}" } };
  send(question === "search" ? { role: "assistant", tool_calls: [toolCall] } : { role: "assistant", content: id });
  if (question === "long") return;
  if (question === "truncated") return response.end();
  send({}, question === "search" ? "tool_calls" : "stop");
  response.end("data: [DONE]\n\n");
}).listen(0, "127.0.0.1");
await once(model, "listening");
const modelUrl = `http://127.0.0.1:${model.address().port}`;
process.env.OPENAI_BASE_URL = modelUrl;
process.env.OPENAI_API_KEY = "none";
process.env.DURABLE_STREAMS_PROXY_SECRET = secret;
after(() => model.close().closeAllConnections());

const read = async (path) => (await cluster.request("GET", path)).json();
const waitForChunk = (path, type) =>
  eventually(async () => assert.ok((await read(path)).some((chunk) => chunk.type === type)));

function assertCallsHaveResults(prompt) {
  const callIds = prompt.flatMap((message) => message.tool_calls ?? []).map((call) => call.id);
  const resultIds = prompt.filter((message) => message.role === "tool").map((message) => message.tool_call_id);
  assert.deepEqual(resultIds, callIds);
}

describe("the AI SDK example", () => {
  const question = (text) => ({ id: text, role: "user", parts: [{ type: "text", text }] });
  async function execute(_input, { abortSignal }) {
    await once(abortSignal, "abort");
    throw abortSignal.reason;
  }

  async function startAnswer(messages, overrides) {
    const answer = { path: crypto.randomUUID() };
    await runExample(examples.aiSdk, {
      ...{ ...server, convertToModelMessages, streamText, toDurableStreamResponse, cluster, messages },
      answerPath: answer.path,
      model: createOpenAI().chat("fake"),
      tools: { search: { inputSchema: jsonSchema(EMPTY_SCHEMA), execute } },
      waitUntil: (promise) => (answer.ended = promise),
      // A slow database, which the promise for `waitUntil` must not overtake.
      async saveChat(saved) {
        for (let count = 0; count < 10; count++) await read(answer.path);
        answer.saved = saved;
      },
      ...overrides,
    });
    return answer;
  }

  it("saves a complete answer", async () => {
    const answer = await startAnswer([question("hello")]);
    await answer.ended;
    assert.equal(answer.saved.at(-1).parts.at(-1).text, `call${calls.length}`);
  });

  it("fails a truncated answer, and saves it as interrupted", async () => {
    const answer = await startAnswer([question("truncated")]);
    await answer.ended;
    assert.equal((await read(answer.path)).at(-1).type, "error");
    assert.equal(answer.saved.at(-1).parts.at(-1).type, "data-interrupted");
  });

  it("continues from the database and from the page after a stop during a tool call", async () => {
    const answer = await startAnswer([question("search")]);
    await waitForChunk(answer.path, "tool-input-available");
    await server.stopAnswer(cluster, answer.path);
    await answer.ended;
    assert.equal(answer.saved.at(-1).parts.at(-1).type, "data-interrupted");
    const fromDatabase = await startAnswer([...answer.saved, question("next")]);
    await fromDatabase.ended;
    assert.equal((await read(fromDatabase.path)).at(-1).type, "finish");

    let shown;
    for await (shown of readUIMessageStream({ stream: ReadableStream.from(await read(answer.path)) }));
    const fromPage = await startAnswer([question("search"), shown, question("next")]);
    await fromPage.ended;
    assert.equal((await read(fromPage.path)).at(-1).type, "finish");
    assertCallsHaveResults(calls.at(-1).messages);
  });

  it("saves a stopped answer, and aborts its call through the proxy", async () => {
    const openai = await runExample(`${examples.proxy}return openai`, { ...server, createOpenAI, proxyUrl });
    const answer = await startAnswer([question("long")], { model: openai.chat("fake") });
    await waitForChunk(answer.path, "text-delta");
    await server.stopAnswer(cluster, answer.path);
    await answer.ended;
    assert.equal(answer.saved.at(-1).parts.at(-2).text, `call${calls.length}`);
    await calls.at(-1).closed;
  });
});

describe("the TanStack AI example", () => {
  const fetch = server.proxyFetch({ url: proxyUrl, secret });
  const adapter = createOpenaiChatCompletions("fake", "none", { baseURL: modelUrl, fetch });
  const textOf = (message) => message.parts.map((part) => (part.type === "text" ? part.content : "")).join("");
  const shownBy = (page) => page.getMessages().map(textOf);
  const answers = [];

  function chatWithTool(options) {
    const definition = toolDefinition({ name: "search", description: "Search", inputSchema: EMPTY_SCHEMA });
    const search = definition.server(() => once(options.abortController.signal, "abort"));
    return chat({ ...options, tools: [search], debug: false });
  }

  async function openPage(context, chatPath) {
    await cluster.request("PUT", chatPath, { body: "[]" });
    const readUrl = cluster.urlOf(chatPath);
    const { messages, offset } = await transport.materializeSnapshotFromDurableStream({ readUrl });
    const waitUntil = (promise) => answers.push(promise);
    const scope = { ...server, ...transport, chat: chatWithTool, cluster, chatPath, adapter, waitUntil };
    const connection = transport.durableStreamConnection({
      sendUrl: "http://backend/",
      readUrl,
      initialOffset: offset,
      fetchClient: (_url, { body }) => runExample(examples.tanstack, { ...scope, messages: JSON.parse(body).messages }),
    });
    const page = new ChatClient({ threadId: chatPath, connection, initialMessages: messages });
    page.subscribe();
    context.after(() => page.unsubscribe());
    return page;
  }

  it("shows the same chat on every page after questions, a regeneration and an edit", async (context) => {
    const path = crypto.randomUUID();
    const page = await openPage(context, path);
    const watcher = await openPage(context, path);
    async function expectChat(...earlier) {
      await Promise.all(answers);
      const expected = [...earlier, `call${calls.length}`];
      for (const open of [page, watcher]) await eventually(() => assert.equal(shownBy(open).at(-1), expected.at(-1)));
      for (const open of [page, watcher, await openPage(context, path)]) assert.deepEqual(shownBy(open), expected);
      return expected;
    }
    await page.sendMessage("one");
    const firstTurn = await expectChat("one");
    await page.sendMessage("two");
    await expectChat(...firstTurn, "two");
    assert.equal((await read(path)).filter(({ type }) => type === "MESSAGES_SNAPSHOT").length, 1);
    await page.reload();
    await expectChat(...firstTurn, "two");
    page.setMessagesManually(page.getMessages().slice(0, 2));
    await page.sendMessage("edited");
    await expectChat(...firstTurn, "edited");
  });

  for (const [question, lastType] of Object.entries({ search: "TOOL_CALL_END", long: "TEXT_MESSAGE_CONTENT" })) {
    it(`ends the model call, and continues, after a stop at ${lastType}`, async (context) => {
      const path = crypto.randomUUID();
      const page = await openPage(context, path);
      const sending = page.sendMessage(question);
      await waitForChunk(path, lastType);
      await server.stopChatRun(cluster, path);
      await Promise.all([sending, ...answers, calls.at(-1).closed]);
      await page.sendMessage("next");
      assert.equal(shownBy(page).at(-1), `call${calls.length}`);
      assertCallsHaveResults(calls.at(-1).messages);
    });
  }
});

describe("proxyFetch", () => {
  const target = `${modelUrl}/manual`;

  /** Send a request, and return the promise of its response together with the upstream server's side. */
  async function send(init = {}, fetch = undefined) {
    const arriving = once(upstream, "request");
    const receiving = server.proxyFetch({ url: proxyUrl, secret, fetch })(target, { method: "POST", ...init });
    const [response, request, body] = await arriving;
    return { receiving, response, request, body, closed: once(response, "close") };
  }

  for (const status of [200, 204, 429]) {
    it(`gives both sides what a direct connection gives them, with status ${status}`, async () => {
      const { receiving, response, request, body } = await send({ headers: { Authorization: "key" }, body: "Hi" });
      assert.deepEqual([request.method, request.headers.authorization, body], ["POST", "key", "Hi"]);
      const headers = { "content-type": "text/x", date: "today", "retry-after": "7", "stream-closed": "no" };
      response.writeHead(status, headers).end("Hello");
      const received = await receiving;
      const { "durable-location": location, ...restored } = Object.fromEntries(received.headers);
      assert.deepEqual([received.status, await received.text()], [status, status === 204 ? "" : "Hello"]);
      assert.deepEqual(restored, headers);
      assert.equal(location !== undefined, status < 300);
    });
  }

  it("returns the proxy's own error", async () => {
    const response = await server.proxyFetch({ url: proxyUrl, secret })("https://example.com/");
    assert.deepEqual([response.status, (await response.json()).error.code], [403, "UPSTREAM_NOT_ALLOWED"]);
  });

  it("delivers each byte once if every other read breaks", async () => {
    let readCount = 0;
    const { receiving, response } = await send({}, async (url, init) => {
      const page = await fetch(url, init);
      if (init.method !== "GET" || readCount++ % 2 === 1) return page;
      return new Response(new ReadableStream({ pull: (controller) => controller.error(new TypeError()) }), page);
    });
    response.write("a");
    const remaining = ["b", "c"];
    let text = "";
    for await (const bytes of (await receiving).body) {
      text += Buffer.from(bytes);
      if (remaining.length > 0) response.write(remaining.shift());
      else response.end();
    }
    assert.equal(text, "abc");
  });

  it("throws after the recorded bytes of an incomplete response", async () => {
    const { receiving, response } = await send();
    response.write("a");
    const reader = (await receiving).body.getReader();
    assert.equal(String(Buffer.from((await reader.read()).value)), "a");
    response.destroy();
    await assert.rejects(reader.read(), /incomplete: error/);
  });

  it("aborts a call before its response starts", async () => {
    const controller = new AbortController();
    const { receiving, closed } = await send({ signal: controller.signal });
    controller.abort();
    await assert.rejects(receiving, { name: "AbortError" });
    await closed;
  });

  it("aborts a call that its first abort has overtaken", async () => {
    const controller = new AbortController();
    const aborts = new EventEmitter();
    const aborted = once(upstream, "request").then(([response]) => once(response, "close"));
    async function delayRequest(url, init) {
      if (init.method === "PATCH") return fetch(url, init).finally(() => aborts.emit("answered"));
      queueMicrotask(() => controller.abort());
      await once(aborts, "answered");
      return fetch(url, init);
    }
    const delayed = server.proxyFetch({ url: proxyUrl, secret, fetch: delayRequest });
    await assert.rejects(delayed(target, { signal: controller.signal }), { name: "AbortError" });
    await aborted;
  });

  it("aborts a call whose body is cancelled", async () => {
    const { receiving, response, closed } = await send();
    response.write("a");
    await (await receiving).body.cancel();
    await closed;
  });

  it("replays a named call whose body was cancelled", async () => {
    const init = { method: "POST", headers: { "Durable-Request": "report" } };
    const { receiving, response } = await send(init);
    response.write("a");
    await (await receiving).body.cancel();
    const replay = await server.proxyFetch({ url: proxyUrl, secret })(target, init);
    response.end("b");
    assert.equal(await replay.text(), "ab");
  });
});
