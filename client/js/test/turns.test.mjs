// The alternation of roles in a prompt. tests/client/ai/chats/test_turns.py runs the same vectors.
import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";
import { repairUIMessages } from "../server/ai-sdk/interruptions.js";
import { toPrompt as toAiSdkPrompt } from "../server/ai-sdk/requests.js";
import { toPrompt as toTanStackPrompt } from "../server/tanstack/prompt.js";

const VECTORS = JSON.parse(readFileSync(new URL("../../../tests/client/ai/vectors/turns.json", import.meta.url)));
const BUILDERS = { "ai-sdk": [toAiSdkPrompt, repairUIMessages], tanstack: [toTanStackPrompt] };

/** Build a message from its ID and the names of its parts. A question's ID is `q` and a digit. */
function buildMessage(frontend, row) {
  const [id, ...names] = row.split(" ");
  const parts = names.map((name) => VECTORS[frontend].parts[name]);
  if (/^q\d$/.test(id)) return { id, role: "user", metadata: { user: `author of ${id}` }, parts };
  return { id, role: "assistant", metadata: {}, parts };
}

for (const [frontend, { cases }] of Object.entries(VECTORS)) {
  const build = (rows) => rows.map((row) => buildMessage(frontend, row));
  for (const { name, stored, prompt = stored } of cases) {
    test(`${frontend}: ${name}`, () => {
      const messages = build(stored);
      for (const buildPrompt of BUILDERS[frontend]) assert.deepEqual(buildPrompt(messages), build(prompt));
      assert.deepEqual(messages, build(stored));
    });
  }
}

test("ai-sdk: text in the step of a tool call is no reply, because the result follows it in the prompt", () => {
  const build = (rows) => rows.map((row) => buildMessage("ai-sdk", row));
  const answer = "a step result text step";
  const prompt = toAiSdkPrompt(build(["q1 text", answer, "q2 text"]));
  assert.deepEqual(prompt, build(["q1 text", answer, "a-no-reply reply", "q2 text"]));
});
