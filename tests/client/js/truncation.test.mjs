// Truncated model streams in both chat handlers and both protected helpers. The sources repeat what the frameworks emit.
import assert from "node:assert/strict";
import { once } from "node:events";
import { describe, it } from "node:test";
import aiPackage from "ai/package.json" with { type: "json" };
import { Cluster, protectAnswer, protectChatRun, stopAnswer } from "durable-streams-cluster/server";
import * as aiSdk from "durable-streams-cluster/server/ai-sdk";

const cluster = new Cluster({ url: process.argv[2] });
const IS_VERSION_6 = aiPackage.version.startsWith("6.");
/** The test project with AI SDK 6 lacks TanStack AI. */
const tanstack = IS_VERSION_6 ? undefined : await import("durable-streams-cluster/server/tanstack");
const WAY_OUT = /requireFinishReason: false/;
const OPTIONAL = { requireFinishReason: false };

/** Send a question to a new handler, and return what `onFinish` and `onError` have received. */
async function ask({ createChatHandler }, generate, options) {
  const result = { errors: [] };
  const handler = createChatHandler({
    cluster,
    generate,
    authenticate: () => "ann",
    onFinish: (context) => Object.assign(result, context),
    onError: (error) => result.errors.push(error),
    ...options,
  });
  const id = crypto.randomUUID();
  const isAiSdk = createChatHandler === aiSdk.createChatHandler;
  const part = { type: "text", [isAiSdk ? "text" : "content"]: "Hi" };
  const body = JSON.stringify({ id, messages: [{ id: "q", role: "user", parts: [part] }] });
  const headers = { "content-type": "application/json" };
  const url = isAiSdk ? "http://app/api/chat" : `http://app/api/chat/${id}`;
  const response = await handler(new Request(url, { method: "POST", headers, body }));
  await response.text();
  await handler.close();
  return result;
}

/** Write a protected answer, and return its stored chunks and the writer's error. */
async function write(protect, generate, options) {
  const path = crypto.randomUUID();
  const { source, responseStream } = await protect(cluster, path, generate, options);
  const error = await (source ?? responseStream).next().then(
    () => undefined,
    (reason) => reason,
  );
  const response = await cluster.request("GET", path);
  return { stored: await response.json(), error };
}

const play = (chunks) => () => ReadableStream.from(chunks);

describe("AI SDK", { concurrency: true }, () => {
  const openText = [
    { type: "text-start", id: "t" },
    { type: "text-delta", id: "t", delta: "Half" },
  ];
  const text = [...openText, { type: "text-end", id: "t" }];
  const openCall = { type: "tool-input-start", toolCallId: "c", toolName: "pay" };
  const call = [openCall, { ...openCall, type: "tool-input-available", input: {} }];
  const step = (chunks) => [{ type: "start-step" }, ...chunks, { type: "finish-step" }];
  const answer = (chunks, finishReason) => [...step(chunks), { type: "finish", finishReason }];
  const INTERRUPTED = {
    "the reason interrupted": answer(text, "interrupted"),
    "an earlier model call that is interrupted": [...answer(text, "interrupted"), ...answer(text, "stop")],
  };
  const UNKNOWN = {
    "an unknown reason": answer([...text, ...call], "other"),
    "an unknown reason after an earlier open part": [...step([openCall]), ...answer(text, "other")],
  };
  const TRUNCATED = {
    ...(IS_VERSION_6 ? {} : INTERRUPTED),
    "an open step": [{ type: "start-step" }, ...openText],
    "the reason other in a text": answer(openText, "other"),
    "the reason other in reasoning": answer([{ type: "reasoning-start", id: "r" }], "other"),
    "the reason other in a tool's input": answer([openCall], "other"),
  };
  const COMPLETE = {
    "the token limit": answer(openText, "length"),
    "the reason other without a step": [...text, { type: "finish", finishReason: "other" }],
    "a finish chunk without a reason": answer(openText),
    "no finish chunk": openText,
  };

  for (const [name, chunks] of Object.entries(TRUNCATED)) {
    it(`fails an answer with ${name}`, async () => {
      const { status, errors } = await ask(aiSdk, play(chunks));
      assert.equal(status, "failed");
      assert.match(String(errors), WAY_OUT);
      const { stored, error } = await write(protectAnswer, play(chunks));
      assert.equal(stored.at(-1).type, "error");
      assert.match(String(error), WAY_OUT);
    });

    it(`finishes an answer with ${name} if the reason is optional`, async () => {
      assert.equal((await ask(aiSdk, play(chunks), OPTIONAL)).status, "finished");
      assert.deepEqual(await write(protectAnswer, play(chunks), OPTIONAL), { stored: chunks, error: undefined });
    });
  }

  for (const [name, chunks] of Object.entries(COMPLETE)) {
    it(`finishes an answer with ${name}`, async () => {
      assert.equal((await ask(aiSdk, play(chunks))).status, "finished");
      assert.equal((await write(protectAnswer, play(chunks))).error, undefined);
    });
  }

  for (const [name, chunks] of Object.entries(UNKNOWN)) {
    it(`fails an answer with ${name} only in the handler of version 6`, async () => {
      assert.equal((await ask(aiSdk, play(chunks))).status, IS_VERSION_6 ? "failed" : "finished");
      assert.equal((await ask(aiSdk, play(chunks), OPTIONAL)).status, "finished");
      assert.equal((await write(protectAnswer, play(chunks))).error, undefined);
    });
  }

  it("logs nothing if a stop makes the source end within a step", async (context) => {
    const log = context.mock.method(console, "error");
    const path = crypto.randomUUID();
    const { source } = await protectAnswer(cluster, path, async function* (signal) {
      yield { type: "start-step" };
      await Promise.all([once(signal, "abort"), stopAnswer(cluster, path)]);
    });
    await source.next();
    assert.equal(log.mock.callCount(), 0);
  });

  it("keeps the text and the metadata of a truncated answer, and lets its source end", async () => {
    let hasEnded = false;
    const { message } = await ask(aiSdk, async function* () {
      yield* step(text);
      yield { type: "finish", finishReason: IS_VERSION_6 ? "other" : "interrupted", messageMetadata: { tokens: 1 } };
      hasEnded = true;
    });
    assert.equal(message.parts[1].text, "Half");
    assert.equal(message.metadata.tokens, 1);
    assert.ok(hasEnded);
  });

  it("adds no error to that of the source", async () => {
    const chunks = answer([{ type: "error", errorText: "Overloaded" }], "interrupted");
    assert.equal((await write(protectAnswer, play(chunks))).error, undefined);
  });
});

describe("TanStack AI", { concurrency: true, skip: !tanstack }, () => {
  const started = { type: "RUN_STARTED", threadId: "t", runId: "r" };
  const finished = { ...started, type: "RUN_FINISHED" };
  const text = [
    { type: "TEXT_MESSAGE_START", messageId: "m", role: "assistant" },
    { type: "TEXT_MESSAGE_CONTENT", messageId: "m", delta: "Half" },
  ];
  const TRUNCATED = {
    "an open text": [started, ...text],
    "an open call": [started, { type: "TOOL_CALL_START", toolCallId: "c", toolCallName: "pay" }],
    "an open second step": [started, { ...finished, finishReason: "tool_calls" }, ...text],
    "an empty second step": [
      started,
      { type: "TOOL_CALL_START", toolCallId: "c", toolCallName: "pay" },
      { type: "TOOL_CALL_END", toolCallId: "c" },
      { ...finished, finishReason: "tool_calls" },
      { type: "TOOL_CALL_RESULT", messageId: "r", toolCallId: "c", content: "paid" },
    ],
  };

  for (const [name, events] of Object.entries(TRUNCATED)) {
    it(`fails an answer with ${name}`, async () => {
      const { status, errors } = await ask(tanstack, play(events));
      assert.equal(status, "failed");
      assert.match(String(errors), WAY_OUT);
      const { stored, error } = await write(protectChatRun, play(events));
      assert.equal(stored.at(-1).type, "RUN_ERROR");
      assert.match(String(error), WAY_OUT);
    });

    it(`does not fail an answer with ${name} if the reason is optional`, async () => {
      assert.equal((await ask(tanstack, play(events), OPTIONAL)).status, "stopped");
      assert.equal((await write(protectChatRun, play(events), OPTIONAL)).error, undefined);
    });
  }

  it("stops an answer that the application aborts", async () => {
    const { status } = await ask(tanstack, async function* ({ params }) {
      yield* [started, ...text];
      params.abortController.abort();
    });
    assert.equal(status, "stopped");
  });

  it("does not fail a source that starts no run", async () => {
    assert.deepEqual((await ask(tanstack, play(text))).errors, []);
    assert.deepEqual((await ask(tanstack, play([]))).errors, []);
  });
});
