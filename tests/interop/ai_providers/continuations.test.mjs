// Generate chats with interruptions, continuations, approvals and client tools, for the real Anthropic package.
//
// Anthropic rejects a request in which anything before a signed thinking block has changed. The scripted provider
// applies that rule also to its texts and tool calls, which remain when an interrupted step loses its thinking.
import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { createHash } from "node:crypto";
import { test } from "node:test";
import { convertToModelMessages, jsonSchema, stepCountIs, streamText } from "ai";
import { anthropicResponse, SCRIPTS, toEventStream } from "./providers.mjs";

const importInternal = (path) =>
  import(new URL(`server/${path}`, import.meta.resolve("durable-streams-cluster/server")));
const { ABORT_CHUNK, ERROR_CHUNK, endChunks, MessageBuilder } = await importInternal("ai-sdk/messages.js");
const { toPrompt } = await importInternal("ai-sdk/requests.js");

globalThis.AI_SDK_LOG_WARNINGS = false;
const [python, pythonScript] = process.argv.slice(2);
const CHAT_COUNT = 15;
const RESPONSES_PER_CHAT = 8;
const inputSchema = jsonSchema({ type: "object" });
const TOOLS = {
  ...SCRIPTS.Anthropic.hostedTools,
  weather: { inputSchema, execute: () => "sunny" },
  book: { inputSchema, needsApproval: true, execute: () => "booked" },
  locate: { inputSchema },
};

/** Return a function that picks an item of a list. Its choices depend only on the seed. */
function createChooser(seed) {
  let count = 0;
  return (items) => {
    const hash = createHash("sha256").update(`${seed} ${count++}`).digest();
    return items[hash.readUInt32BE() % items.length];
  };
}

/** Return a model that rejects a request unless each of its earlier responses directly follows its own prompt. */
function createStrictModel(choose) {
  const prompts = [];
  return SCRIPTS.Anthropic.createModel(async (_url, { body }) => {
    const { messages } = JSON.parse(body);
    const blocks = messages.flatMap(({ role, content }) => content.map((block) => ({ role, ...block })));
    assert.equal(messages.at(-1).role, "user");
    for (const [step, prompt] of prompts.entries()) {
      const output = new RegExp(`(state|Step |call_)${step}\\b`);
      const start = blocks.findIndex((block) => output.test(JSON.stringify(block)));
      if (start !== -1) assert.deepEqual(blocks.slice(0, start), prompt);
    }
    const events = anthropicResponse(prompts.length, choose([undefined, undefined, "weather", "book", "locate"]));
    prompts.push(blocks);
    return toEventStream(events);
  });
}

/** Return the answer after one more response, which may be interrupted after any chunk. */
async function extendAnswer(model, conversation, choose) {
  const errors = [];
  const result = streamText({
    model,
    tools: TOOLS,
    prompt: await convertToModelMessages(toPrompt(conversation)),
    stopWhen: stepCountIs(3),
    maxRetries: 0,
    onError: ({ error }) => errors.push(error),
  });
  const chunks = choose([[], [{ type: "data-status", data: "starting" }]]);
  for await (const chunk of result.toUIMessageStream()) {
    if (chunk.type !== "finish") chunks.push(chunk);
  }
  assert.ifError(errors[0]);
  const terminal = choose([{ type: "finish" }, ABORT_CHUNK, ERROR_CHUNK]);
  if (terminal.type !== "finish") chunks.length = 1 + choose([...chunks.keys()]);
  const builder = new MessageBuilder(conversation.at(-1));
  await builder.feed([...chunks, ...endChunks(terminal)], true);
  return builder.build();
}

/** Act as the page on a call that waits for it. Return whether there was one. */
function answerCall(answer) {
  const call = answer.parts.at(-1);
  if (call.state === "approval-requested") {
    call.state = "approval-responded";
    // After a denial, `convertToModelMessages` itself breaks the rule: only later prompts mark the result as an error.
    call.approval.approved = true;
    return true;
  }
  if (call.state === "input-available") {
    call.state = "output-available";
    call.output = "Oslo";
    return true;
  }
  return false;
}

/** Run a chat, and yield its conversation before each response. */
async function* runChat(seed) {
  const choose = createChooser(seed);
  const model = createStrictModel(choose);
  const conversation = [];
  let isContinuation = false;
  for (let number = 0; number < RESPONSES_PER_CHAT; number++) {
    if (!isContinuation) {
      conversation.push({ id: `q${number}`, role: "user", parts: [{ type: "text", text: `Question ${number}` }] });
      conversation.push({ id: `a${number}`, role: "assistant", metadata: {}, parts: [] });
    }
    yield JSON.parse(JSON.stringify(conversation));
    const answer = await extendAnswer(model, conversation, choose);
    conversation[conversation.length - 1] = answer;
    const isAbandoned = choose([true, false, false, false, false]);
    isContinuation = !isAbandoned && (answer.metadata.responseStatus !== "finished" || answerCall(answer));
  }
}

test("later prompts repeat each prompt that has produced output", async (context) => {
  const conversations = [];
  for (let seed = 0; seed < CHAT_COUNT; seed++) {
    await context.test(`seed ${seed}`, async () => {
      for await (const conversation of runChat(seed)) conversations.push(conversation);
    });
  }
  const prompts = conversations.map(toPrompt);
  for (const prompt of prompts) assert.equal(new Set(prompt.map(({ id }) => id)).size, prompt.length);
  const hasSeveralContinuations = prompts.flat().some(({ id }) => id.endsWith("-piece-2"));
  assert.ok(hasSeveralContinuations);
  const input = JSON.stringify(conversations);
  assert.deepEqual(JSON.parse(execFileSync(python, [pythonScript], { input, maxBuffer: 2 ** 26 })), prompts);
});
