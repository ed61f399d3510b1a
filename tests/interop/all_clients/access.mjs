// Usage: node access.mjs BASE_URL TOKENS_JSON
// Runs each official package with the least scopes that the documentation names, with too few scopes, and
// with an exhausted quota. TOKENS_JSON maps scopes, such as "read+append", to tokens that grant them on every path.

import assert from "node:assert/strict";
import { createDurableChatTransport, toDurableStreamResponse } from "@durable-streams/aisdk-transport";
import { DurableStream, IdempotentProducer, stream } from "@durable-streams/client";
import { createStateSchema, createStreamDB } from "@durable-streams/state/db";
import { durableStreamConnection, toDurableChatSessionResponse } from "@durable-streams/tanstack-ai-transport";
import { YjsProvider } from "@durable-streams/y-durable-streams";
import { Awareness } from "y-protocols/awareness";
import * as Y from "yjs";
import { eventually } from "./eventually.mjs";

const base = process.argv[2];
const tokens = JSON.parse(process.argv[3]);
const contentType = "application/json";
const urlOf = (path) => `${base}/v1/stream/${path}`;
const as = (scopes) => ({ Authorization: `Bearer ${tokens[scopes]}` });
const handle = (path, scopes) => new DurableStream({ url: urlOf(path), headers: as(scopes), contentType });
const readAll = async (path) => (await stream({ url: urlOf(path), headers: as("read"), live: false })).json();

// The clients hide some rejections, and repeat some requests without limit, so record every rejection.
let rejections = [];
const realFetch = fetch;
globalThis.fetch = async (url, options) => {
  const response = await realFetch(url, options);
  if (response.status >= 400) rejections.push(`${options.method} ${response.status}`);
  if (rejections.length > 20) {
    console.log(`a client keeps retrying: ${rejections}`);
    process.exit(1);
  }
  return response;
};

async function check(name, expectedRejections, scenario) {
  console.log(name);
  rejections = [];
  await scenario();
  assert.deepEqual(rejections, expectedRejections);
}

async function* chunks(...items) {
  yield* items;
}

async function produce(path, scopes, message) {
  const errors = [];
  const producer = new IdempotentProducer(handle(path, scopes), "p", {
    autoClaim: true,
    onError: (error) => errors.push(error.status),
  });
  producer.append(JSON.stringify(message));
  await producer.flush();
  return { producer, errors };
}

function writeAnswer(path, scopes, chunk) {
  const target = { writeUrl: urlOf(path), headers: as(scopes) };
  return toDurableStreamResponse({ source: chunks(chunk), mode: "await", stream: target });
}

function writeChat(path, scopes, chunk) {
  const target = { writeUrl: urlOf(path), headers: as(scopes) };
  return toDurableChatSessionResponse({
    newMessages: [],
    responseStream: chunks(chunk),
    mode: "await",
    stream: target,
  });
}

async function openDocument(service, docId, scopes, { hasAwareness = false } = {}) {
  const doc = new Y.Doc();
  const awareness = hasAwareness ? new Awareness(doc) : undefined;
  const baseUrl = `${base}/v1/yjs/${service}`;
  const provider = new YjsProvider({ doc, awareness, baseUrl, docId, headers: as(scopes), connect: false });
  const errors = [];
  provider.on("error", (error) => errors.push(error.status ?? error.message));
  await provider.connect();
  return { doc, provider, awareness, errors, text: doc.getText() };
}

// --- The least scopes.

await check("client", [], async () => {
  await handle("log", "create").create();
  await DurableStream.connect({ url: urlOf("log"), headers: as("read") });
  const writer = await handle("log", "append").create();
  await writer.append("1");
  const { producer } = await produce("log", "append", 2);
  await producer.close();
  assert.deepEqual(await readAll("log"), [1, 2]);
});

await check("StreamDB", [], async () => {
  const any = { "~standard": { version: 1, vendor: "tests", validate: (value) => ({ value }) } };
  const state = createStateSchema({ rows: { schema: any, type: "row", primaryKey: "id" } });
  const open = (scopes) => createStreamDB({ stream: handle("db", scopes), state });
  await handle("db", "create").create();
  const viewer = open("read");
  const editor = open("read+append");
  await Promise.all([viewer.preload(), editor.preload()]);
  await editor.stream.append(JSON.stringify(state.rows.insert({ value: { id: "a" }, headers: { txid: "t" } })));
  await Promise.all([viewer.utils.awaitTxId("t"), editor.utils.awaitTxId("t")]);
  assert.deepEqual([...viewer.collections.rows.keys()], ["a"]);
  viewer.close();
  editor.close();
});

await check("AI SDK transport", [], async () => {
  await writeAnswer("answer", "create+append", { type: "start" });
  await handle("prepared", "create").create();
  await writeAnswer("prepared", "append", { type: "start" });
  // The transport sends no headers with a read, so the URL carries the token.
  const location = `${urlOf("answer")}?access_token=${tokens.read}`;
  const fetchClient = async () => new Response(null, { status: 201, headers: { location } });
  const received = await createDurableChatTransport({ api: base, fetchClient }).sendMessages({ messages: [] });
  assert.deepEqual((await received.getReader().read()).value, { type: "start" });
});

await check("TanStack AI transport", [], async () => {
  await writeChat("chat", "create+append", { type: "first" });
  await writeChat("chat", "append", { type: "second" });
  const options = { sendUrl: base, readUrl: urlOf("chat"), headers: as("read"), emitSnapshotOnSubscribe: false };
  const types = [];
  for await (const chunk of durableStreamConnection(options).subscribe()) {
    if (types.push(chunk.type) === 2) break;
  }
  assert.deepEqual(types, ["first", "second"]);
});

await check("Yjs provider", [], async () => {
  const author = await openDocument("demo", "plan", "read+append+create", { hasAwareness: true });
  const editor = await openDocument("demo", "plan", "read+append");
  const viewer = await openDocument("demo", "plan", "read", { hasAwareness: true });
  editor.text.insert(0, "the plan");
  await eventually(() => assert.equal(`${viewer.text}`, "the plan"));
  // The author subscribes to awareness in the background, so the viewer repeats its state as a heartbeat would.
  const isPresent = () => author.awareness.getStates().has(viewer.doc.clientID);
  const heartbeat = setInterval(() => viewer.awareness.setLocalState({ name: "viewer" }), 50);
  await eventually(() => assert.ok(isPresent()));
  clearInterval(heartbeat);
  await viewer.provider.disconnect();
  await eventually(() => assert.ok(!isPresent()));
  await editor.provider.disconnect();
  await author.provider.disconnect();
  assert.deepEqual([...author.errors, ...editor.errors, ...viewer.errors], []);
});

// --- Too few scopes.

await check("producer without append", ["POST 401", "POST 401"], async () => {
  const { producer, errors } = await produce("chat", "read", 1);
  assert.deepEqual(errors, [401]);
  await assert.rejects(producer.close(), { status: 401 });
});

await check("Yjs viewer that edits", ["POST 401"], async () => {
  const viewer = await openDocument("demo", "plan", "read");
  viewer.text.insert(0, "not ");
  await viewer.provider.flush();
  assert.deepEqual(viewer.errors, [401]);
  assert.ok(viewer.provider.connected);
  await viewer.provider.disconnect();
  assert.equal(`${(await openDocument("demo", "plan", "read")).text}`, "the plan");
});

await check("Yjs editor of a missing document", ["PUT 403"], async () => {
  const editor = await openDocument("demo", "missing", "read+append");
  assert.match(editor.errors[0], /403.*create:yjs\/demo\/missing/);
});

// --- An exhausted quota. Each tenant may have one stream and 1 KiB.

const all = "read+append+create";
const large = { type: "x".repeat(2000) };

await check("stream writers over quota", ["POST 413", "POST 413", "PUT 413", "POST 413", "POST 413"], async () => {
  const log = await handle("tenants/a/log", all).create();
  await assert.rejects(log.append(JSON.stringify(large)), { status: 413 });
  assert.deepEqual((await produce("tenants/a/log", all, large)).errors, [413]);
  await assert.rejects(handle("tenants/a/second", all).create(), { status: 413 });
  await assert.rejects(writeChat("tenants/a/log", all, large), { status: 413 });
  await assert.rejects(writeAnswer("tenants/a/log", all, large), { status: 413 });
});

await check("Yjs provider over quota", ["POST 413"], async () => {
  const editor = await openDocument("tenants", "b/plan", all);
  editor.text.insert(0, large.type);
  await editor.provider.flush();
  assert.deepEqual(editor.errors, [413]);
});

process.stdout.write("ok\n", () => process.exit(0));
