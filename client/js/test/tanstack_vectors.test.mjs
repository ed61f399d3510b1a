// The rules for TanStack AI. tests/client/ai/tanstack/test_vectors.py runs the same vectors.
import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";
import { RetainedEvents } from "../server/tanstack/compaction.js";
import { toPrompt } from "../server/tanstack/prompt.js";
import { parseRequest, planRequest } from "../server/tanstack/requests.js";
import { findParts, Transcript } from "../server/tanstack/transcript.js";

const suite = JSON.parse(readFileSync(new URL("../../../tests/client/ai/vectors/tanstack.json", import.meta.url)));
const answers = JSON.parse(
  readFileSync(new URL("../../../tests/client/ai/vectors/tanstack_answers.json", import.meta.url)),
);

function applyRequest({ chat, request, clientTools = [] }) {
  const transcript = new Transcript();
  for (const name of chat) transcript.extend(structuredClone(suite.events[name]));
  const body = { ...request, messages: request.messages.map((name) => suite.messages[name] ?? name.slice(1)) };
  transcript.extend(planRequest(transcript, parseRequest(body), clientTools));
  const outputs = {};
  const approvals = {};
  for (const { id, output, approval } of findParts(transcript.messages, "tool-call")) {
    if (output !== undefined) outputs[id] = output;
    if (approval) approvals[approval.id] = approval.approved;
  }
  return { messages: transcript.messages.map(({ parts }) => parts[0].content), outputs, approvals };
}

for (const { name, result, ...vector } of suite.vectors) {
  test(name, () => {
    if (result.status) {
      assert.throws(() => applyRequest(vector), { status: result.status, message: new RegExp(result.error) });
    } else {
      assert.deepEqual(applyRequest(vector), { outputs: {}, approvals: {}, ...result });
    }
  });
}

function buildChat(names, tanstack) {
  const parts = names.map((name) => answers.parts[name]);
  return [{ id: "a", role: "assistant", parts, metadata: { tanstack } }, suite.messages.q1];
}

for (const { name, stored, tanstack, prompt } of answers.prompts) {
  test(name, () => {
    const messages = toPrompt(buildChat(stored, tanstack));
    assert.deepEqual([messages[0], messages.at(-1)], buildChat(prompt, {}));
  });
}

for (const vector of answers.compactions) {
  test(vector.name, () => {
    const retained = new RetainedEvents();
    for (const [timestamp, name] of vector.events.entries()) retained.add({ ...answers.events[name], timestamp });
    assert.deepEqual(
      retained.toArray().map(({ timestamp }) => timestamp),
      vector.retained,
    );
  });
}

test("skips a malformed event with a warning", (context) => {
  const warn = context.mock.method(console, "warn", () => {});
  const transcript = new Transcript();
  transcript.extend([{ type: "MESSAGES_SNAPSHOT", messages: [null] }]);
  assert.deepEqual(transcript.messages, []);
  assert.deepEqual(warn.mock.calls[0].arguments, ["skipping a malformed MESSAGES_SNAPSHOT event of a chat"]);
});
