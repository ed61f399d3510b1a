// The work of rebuilding a message or a document grows linearly, and the result equals that of the library alone.
import assert from "node:assert/strict";
import { test } from "node:test";
import { StreamProcessor } from "@tanstack/ai/client";
import { readUIMessageStream } from "ai";
import * as Y from "yjs";
import { MessageBuilder } from "../server/ai-sdk/messages.js";
import { Transcript } from "../server/tanstack/transcript.js";
import { BatchingProvider, PROVIDER_ORIGIN } from "../yjs/provider.js";
import { frameUpdates, splitPage } from "../yjs/updates.js";
import { createRandom, describe, editRandomly } from "./yjs_edits.mjs";

const EMPTY = { id: "a", role: "assistant", metadata: {}, parts: [] };
const STEP = { type: "start-step" };
const range = (size) => Array.from({ length: size }, (_, index) => String(index));
const call = (toolCallId) => ({ type: "tool-input-available", toolCallId, toolName: "search", input: {} });
const result = (toolCallId) => ({ type: "tool-output-available", toolCallId, output: toolCallId });
const startInput = (toolCallId) => ({ type: "tool-input-start", toolCallId, toolName: "search" });
const inputDelta = (toolCallId, inputTextDelta) => ({ type: "tool-input-delta", toolCallId, inputTextDelta });

const LONG_ANSWERS = {
  steps: (ids) => ids.flatMap((id) => [STEP, call(id), result(id), { type: "data-progress", id: "p", data: id }]),
  "steps that reuse a call ID": (ids) => ids.flatMap(() => [STEP, call("a"), result("a")]),
  "calls in one step": (ids) => [...ids.map(call), ...ids.map(result)],
  "interleaved inputs": (ids) => [
    ...["a", "b"].flatMap((id) => [startInput(id), inputDelta(id, '"')]),
    ...ids.flatMap(() => [inputDelta("a", "some text"), inputDelta("b", "some text")]),
  ],
};

for (const [name, createChunks] of Object.entries(LONG_ANSWERS)) {
  test(`ai-sdk: ${name} take linear work`, async (context) => {
    const { mock } = context.mock.method(globalThis, "structuredClone");
    async function countClonedBytes(size) {
      mock.resetCalls();
      const builder = new MessageBuilder(EMPTY);
      await builder.feed(createChunks(range(size)), false);
      await builder.build();
      return JSON.stringify(mock.calls.map((entry) => entry.result)).length;
    }
    assert.ok((await countClonedBytes(100)) < 2.2 * (await countClonedBytes(50)));
  });
}

function createChunk(random) {
  const id = String(random(3));
  const dynamic = random(5) === 0;
  const chunks = [
    STEP,
    { type: "text-delta", id, delta: String(random(10)) },
    { type: "text-end", id },
    { ...startInput(id), dynamic, providerExecuted: random(2) === 0 },
    inputDelta(id, "[1,"),
    { ...call(id), dynamic },
    { type: "tool-input-error", toolCallId: id, toolName: "search", errorText: "invalid" },
    { type: "tool-approval-request", toolCallId: id, approvalId: String(random(3)) },
    { type: "tool-approval-response", approvalId: id, approved: true },
    result(id),
    { type: "data-row", id, data: random(10) },
    { type: "message-metadata", messageMetadata: { nested: { [id]: random(10) } } },
  ];
  return chunks[random(chunks.length)];
}

test("ai-sdk: a message equals the one that the SDK builds in one pass", async (context) => {
  context.mock.method(console, "warn", () => {});
  const normalize = (message) => JSON.stringify(message, (key, value) => (key === "rawInput" ? undefined : value));
  for (const seed of range(50)) {
    const random = createRandom(seed);
    const builder = new MessageBuilder(EMPTY);
    const generated = range(40).map(() => createChunk(random));
    const chunks = await builder.feed([...generated, { type: "message-metadata", messageMetadata: {} }], false);
    const stream = ReadableStream.from(structuredClone(chunks));
    let expected;
    for await (expected of readUIMessageStream({ message: structuredClone(EMPTY), stream, terminateOnError: true }));
    assert.deepEqual(JSON.parse(normalize(await builder.build())), JSON.parse(normalize(expected)), `seed ${seed}`);
  }
});

test("tanstack: the processor gets the deltas of a part at once", (context) => {
  const ids = ["a", "b"];
  const repeat = (...events) => range(50).flatMap((delta) => events.map((event) => ({ ...event, delta })));
  const events = [
    { type: "TEXT_MESSAGE_START", messageId: "m", role: "assistant" },
    ...repeat({ type: "REASONING_MESSAGE_CONTENT", messageId: "r" }),
    ...repeat({ type: "TEXT_MESSAGE_CONTENT", messageId: "m" }),
    ...ids.map((id) => ({ type: "TOOL_CALL_START", toolCallId: id, toolCallName: "search", parentMessageId: "m" })),
    ...repeat(...ids.map((id) => ({ type: "TOOL_CALL_ARGS", toolCallId: id }))),
  ].map((event, timestamp) => Object.freeze({ ...event, timestamp }));
  const expected = new StreamProcessor();
  for (const event of events) expected.processChunk(event);

  const { mock } = context.mock.method(StreamProcessor.prototype, "processChunk");
  const transcript = new Transcript();
  transcript.extend(events);
  assert.deepEqual(transcript.messages[0].parts, expected.getMessages()[0].parts);
  assert.equal(mock.callCount(), 7);
});

function createEdits(count) {
  const author = new Y.Doc();
  const updates = [];
  author.on("update", (update) => updates.push(update));
  const random = createRandom(0);
  while (updates.length < count) editRandomly(author, random);
  return { author, updates };
}

function openReplica() {
  const doc = new Y.Doc();
  const origins = [];
  doc.on("update", (_, origin) => origins.push(origin));
  const provider = new BatchingProvider({ doc, baseUrl: "", docId: "", connect: false });
  return { doc, origins, provider };
}

test("yjs: the updates of a small page stay separate", () => {
  const { origins, provider } = openReplica();
  provider.applyUpdates(frameUpdates(createEdits(3).updates));
  assert.deepEqual(origins, Array(3).fill(PROVIDER_ORIGIN));
});

test("yjs: a backlog keeps the updates before a malformed one", () => {
  const { author, updates } = createEdits(300);
  const { doc, origins, provider } = openReplica();
  const later = new Y.Doc();
  later.getMap("map").set("later", 1);
  const page = frameUpdates([...updates, Uint8Array.of(1), Y.encodeStateAsUpdate(later)]);
  assert.throws(() => provider.applyUpdates(page));
  assert.deepEqual(origins, [PROVIDER_ORIGIN]);
  assert.deepEqual(describe(doc).list, describe(author).list);
  assert.deepEqual(describe(doc).map, describe(author).map);
});

test("yjs: the copies that a transaction holds do not grow with the square of the backlog", (context) => {
  const { mergeWith } = Y.ContentAny.prototype;
  let copiedValues = 0;
  context.mock.method(Y.ContentAny.prototype, "mergeWith", function (right) {
    copiedValues += this.getLength() + right.getLength();
    return mergeWith.call(this, right);
  });
  function countPeakCopiedValues(size) {
    const author = new Y.Doc();
    const updates = [];
    author.on("update", (update) => updates.push(update));
    for (const value of range(size)) author.getArray("list").push([value]);
    const { doc, provider } = openReplica();
    const counts = [];
    doc.on("beforeTransaction", () => (copiedValues = 0));
    doc.on("afterTransactionCleanup", () => counts.push(copiedValues));
    provider.applyUpdates(frameUpdates(updates));
    assert.deepEqual(doc.getArray("list").toArray(), range(size));
    assert.ok(counts.length < size / 100);
    return Math.max(...counts);
  }
  assert.ok(countPeakCopiedValues(3000) < 2 * countPeakCopiedValues(1500));
});

test("yjs: a page is split between updates, and a truncated update stays in the last part", () => {
  const updates = [0, 127, 128, 20_000, 1].map((length) => new Uint8Array(length).fill(255));
  const page = frameUpdates(updates);
  const framed = updates.map((update) => frameUpdates([update]));
  assert.deepEqual([...splitPage(page, 1)], framed);
  assert.deepEqual([...splitPage(page, 200)], [updates.slice(0, 3), [updates[3]], [updates[4]]].map(frameUpdates));
  for (const rest of [Uint8Array.of(128), Uint8Array.of(5, 0), new Uint8Array(200).fill(128)]) {
    assert.deepEqual([...splitPage(Uint8Array.of(0, ...rest), 1)], [Uint8Array.of(0), rest]);
  }
});
