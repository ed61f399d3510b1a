// The AI SDK's request rules. tests/client/ai/ai_sdk/test_requests.py runs the same vectors in Python.
import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";
import { endChunks, MessageBuilder } from "../server/ai-sdk/messages.js";
import { ResponseMeter } from "../server/ai-sdk/progress.js";
import { applyRequest, parseRequest, toPrompt } from "../server/ai-sdk/requests.js";
import { Transcript } from "../server/ai-sdk/transcript.js";

const VECTORS = JSON.parse(readFileSync(new URL("../../../tests/client/ai/vectors/ai_sdk.json", import.meta.url)));
const lookUp = (name) => (name.startsWith("#") ? name.slice(1) : structuredClone(VECTORS.messages[name]));

function buildTranscript(stored) {
  const transcript = new Transcript();
  for (const [index, { request, update }] of stored.entries()) {
    const options = { responseId: `r${index + 1}`, isUpdate: Boolean(update), retainsResult: false };
    transcript.apply(transcript.toRecord((request ?? update).map(lookUp), options));
    transcript.result = transcript.extendedMessage;
  }
  return transcript;
}

for (const { name, stored, request, result } of VECTORS.requests) {
  test(name, () => {
    const transcript = buildTranscript(stored);
    const body = { answerId: "new", ...request };
    if (body.message) body.message = lookUp(body.message);
    else body.messages = body.messages.map(lookUp);
    const apply = () => applyRequest(transcript, parseRequest(body), "next", ["locate"], "ann");
    if (result.status) {
      assert.throws(apply, { status: result.status, message: new RegExp(result.error) });
    } else {
      const messages = apply();
      if (result.prompt) assert.deepEqual(toPrompt(messages), result.prompt.map(lookUp));
      assert.deepEqual(messages, result.messages.map(lookUp));
    }
    assert.deepEqual(transcript.messages, buildTranscript(stored).messages);
  });
}

for (const { name, stored, after, result } of VECTORS.histories) {
  test(name, () => {
    assert.deepEqual(buildTranscript(stored).changesAfter(after), { ...result, messages: result.messages.map(lookUp) });
  });
}

for (const { name, chunks, end, promptParts } of VECTORS.answers) {
  test(name, async () => {
    const builder = new MessageBuilder({ id: "a", role: "assistant", metadata: {}, parts: [] });
    await builder.feed([...chunks, ...endChunks({ type: end })], true);
    const [answer] = toPrompt([await builder.build(), lookUp("q2")]);
    assert.deepEqual(answer.parts, promptParts);
  });
}

for (const { name, conversation, prompt } of VECTORS.continuations) {
  test(name, () => {
    const toMessage = ([id, role, names]) => ({
      id,
      role,
      ...(role === "assistant" && { metadata: {} }),
      parts: names.split(" ").map((key) => VECTORS.parts[key]),
    });
    assert.deepEqual(toPrompt(conversation.map(toMessage)), prompt.map(toMessage));
  });
}

for (const { name, chunk, maxMiB } of VECTORS.limits) {
  test(name, () => {
    const meter = new ResponseMeter();
    for (let count = 0; count < maxMiB; count++) meter.add(chunk, 2 ** 20);
    assert.throws(() => meter.add(chunk, 2 ** 20), RangeError);
  });
}

test("warns about a chunk that refers to a missing part, but not about a failed response", async (context) => {
  const warn = context.mock.method(console, "warn", () => {});
  async function build(chunks) {
    const builder = new MessageBuilder({ id: "answer", role: "assistant", metadata: {}, parts: [] });
    await builder.feed(chunks, true);
    await builder.build();
  }
  await build(endChunks({ type: "error", errorText: "failed" }));
  assert.equal(warn.mock.callCount(), 0);
  await build([{ type: "text-end", id: "missing" }]);
  assert.equal(warn.mock.callCount(), 1);
  assert.match(warn.mock.calls[0].arguments[0], /^skipping a malformed text-end chunk of message "answer"/);
});

for (const { name, before, chunk } of VECTORS.skippedChunks) {
  test(name, async () => {
    const builder = new MessageBuilder({ id: "a", role: "assistant", metadata: {}, parts: [] });
    const later = { type: "data-later", data: 1 };
    assert.deepEqual(await builder.feed([...before, chunk, later], false), [...before, later]);
    assert.deepEqual((await builder.build()).parts.at(-1), later);
  });
}
