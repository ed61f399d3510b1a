// Interrupt answers at every point, and check the next request that the real provider packages send.
//
// The backends' own code builds each message and prompt, without a node. tests/client checks how they store the chunks.
import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { test } from "node:test";
import { convertToModelMessages, jsonSchema, readUIMessageStream, stepCountIs, streamText } from "ai";
import { repairUIMessages } from "durable-streams-cluster/server";
import { SCRIPTS, toEventStream } from "./providers.mjs";

const importInternal = (path) =>
  import(new URL(`server/${path}`, import.meta.resolve("durable-streams-cluster/server")));
const { ABORT_CHUNK, ERROR_CHUNK, endChunks, MessageBuilder } = await importInternal("ai-sdk/messages.js");
const { toPrompt } = await importInternal("ai-sdk/requests.js");
const { PendingToolCalls } = await importInternal("pending-tool-calls.js");

globalThis.AI_SDK_LOG_WARNINGS = false;
const [python, pythonScript] = process.argv.slice(2);
const EMPTY_ANSWER = { id: "a", role: "assistant", metadata: {}, parts: [] };
const question = (id) => ({ id, role: "user", parts: [{ type: "text", text: id }] });
const conversationWith = (answer) => [question("first"), answer, question("next")];
const inputSchema = jsonSchema({ type: "object" });
const LOCAL_TOOLS = {
  weather: {
    inputSchema,
    async *execute() {
      yield "loading";
      yield "sunny";
    },
  },
  book: { inputSchema, needsApproval: true, execute: () => assert.fail("the tool ran without an approval") },
};

/** Call a model that sends the responses. Return its requests, and the UI message chunks before any error. */
async function callModel(script, messages, responses) {
  const requests = [];
  const errors = [];
  async function fetch(_url, { body }) {
    const events = responses[requests.length];
    requests.push(JSON.parse(body));
    if (!events) return new Response("end of script", { status: 400 });
    return toEventStream(events);
  }
  const result = streamText({
    model: script.createModel(fetch),
    tools: { ...LOCAL_TOOLS, ...script.hostedTools },
    prompt: await convertToModelMessages(messages),
    stopWhen: stepCountIs(responses.length),
    maxRetries: 0,
    onError: ({ error }) => errors.push(error),
  });
  const chunks = [];
  for await (const chunk of result.toUIMessageStream()) chunks.push(chunk);
  const end = chunks.findIndex(({ type }) => type === "error" || type === "finish");
  return { requests, errors, chunks: chunks.slice(0, end) };
}

async function generateCases(script) {
  const record = (responses) => callModel(script, [question("first")], responses);
  const { chunks, errors } = await record(script.responses);
  assert.deepEqual(errors, []);
  assert.ok(chunks.some(({ type }) => type === "tool-approval-request"));
  const cases = [{ name: "ignored approval", chunks, terminal: { type: "finish" } }];
  for (let count = 1; count <= chunks.length; count++) {
    cases.push({ name: `stop after chunk ${count}`, chunks: chunks.slice(0, count), terminal: ABORT_CHUNK });
    cases.push({ name: `crash after chunk ${count}`, chunks: chunks.slice(0, count), terminal: ERROR_CHUNK });
  }
  for (const [step, events] of script.responses.entries()) {
    for (let count = 1; count < events.length; count++) {
      const failed = await record([...script.responses.slice(0, step), [...events.slice(0, count), script.errorEvent]]);
      cases.push({
        name: `failure after event ${count} of step ${step}`,
        chunks: failed.chunks,
        terminal: ERROR_CHUNK,
      });
    }
  }
  // A failure often leaves the same chunks as a crash.
  return [...new Map(cases.map((item) => [JSON.stringify([item.chunks, item.terminal]), item])).values()];
}

async function buildAnswer({ chunks, terminal }) {
  const builder = new MessageBuilder(EMPTY_ANSWER);
  await builder.feed([...chunks, ...endChunks(terminal)], true);
  return builder.build();
}

async function promptOfProtectedAnswer({ chunks, terminal }) {
  const calls = new PendingToolCalls();
  for (const chunk of chunks) calls.observe(chunk);
  const stream = ReadableStream.from(terminal.type === "finish" ? chunks : [...chunks, ...calls.toEndChunks()]);
  let shown = EMPTY_ANSWER;
  for await (const message of readUIMessageStream({ stream, terminateOnError: true })) shown = message;
  return repairUIMessages(conversationWith(shown));
}

function promptsOfPython(cases) {
  const input = JSON.stringify({ cases, conversation: conversationWith(EMPTY_ANSWER) });
  return JSON.parse(execFileSync(python, [pythonScript], { input, maxBuffer: 2 ** 26 }));
}

function checkRequest(script, chunks, request, label) {
  const text = JSON.stringify(request.input ?? request.messages);
  const check = (isTrue, rule) => assert.ok(isTrue, `${label}: ${rule}: ${text}`);
  const calls = script.listCalls(request);
  assert.deepEqual(script.listResults(request), calls, `${label}: each call needs one result`);
  check(!text.includes('"text":""'), "no text may be empty");
  check(script.endsWithInput(request), "a user's message or a tool's result must come last");
  check(!text.includes("loading"), "a preliminary result is not a result");
  const steps = [];
  for (const chunk of chunks) {
    if (chunk.type === "start-step") steps.push([]);
    steps.at(-1)?.push(chunk);
  }
  for (const [index, step] of steps.entries()) {
    const ofType = (name) => step.filter(({ type, providerExecuted }) => type === name && !providerExecuted);
    if (ofType("finish-step").length > 0 && !script.hasHostedApproval) {
      check(text.includes(`reasoning_state${index}`), "a finished step keeps its reasoning");
      check(text.includes(`web_search_call_state${index}`), "a finished step keeps its hosted call");
    } else {
      check(!text.includes(`state${index}`), "nothing may refer to an unfinished step");
    }
    const visible = ofType("text-delta").map(({ delta }) => delta);
    check(text.includes(visible.join("")) || text.includes(`message_state${index}`), "the visible text is kept");
    for (const { toolCallId } of ofType("tool-input-available")) {
      check(calls.includes(toolCallId), "the application's call is kept");
      const result = ofType("tool-output-available").find(({ preliminary }) => !preliminary);
      check(text.includes(result?.output ?? "was interrupted"), "the call has its result or an error");
    }
  }
}

/** Apply the rule of the chat templates of Gemma 3 and Mistral, which skip tool calls and their results. */
function assertRolesAlternate(messages, label) {
  const isCall = ({ type }) => type === "tool-call";
  const turns = messages.filter(({ role, content }) => role !== "tool" && !content.some(isCall));
  assert.equal(turns.map(({ role }) => role).join(), "user,assistant,user", label);
}

for (const [scriptName, script] of Object.entries(SCRIPTS)) {
  test(`a chat with ${scriptName} continues after every interruption`, async (context) => {
    const cases = await generateCases(script);
    context.diagnostic(`${cases.length} interruptions`);
    const pythonPrompts = promptsOfPython(cases);
    /** Many cases have the same prompt, which is sent only once. */
    const sent = new Map();
    for (const [index, interruption] of cases.entries()) {
      const answer = await buildAnswer(interruption);
      const { nextQuestion, continuation, chatCompletions } = pythonPrompts[index];
      const prompts = {
        createChatHandler: toPrompt(conversationWith(answer)),
        AiSdkChats: nextQuestion,
        protectAnswer: await promptOfProtectedAnswer(interruption),
      };
      assert.deepEqual(prompts.AiSdkChats, prompts.createChatHandler);
      assert.deepEqual(nextQuestion, repairUIMessages(conversationWith(answer)), "only a continuation adds a message");
      assertRolesAlternate(await convertToModelMessages(nextQuestion), interruption.name);
      if (interruption.terminal.type !== "finish") {
        prompts.continuation = toPrompt([question("first"), answer]);
        assert.deepEqual(continuation, prompts.continuation);
        assert.match(chatCompletions.at(-1).role, /^(user|tool)$/, `chat_completions_prompt, ${interruption.name}`);
      }
      for (const [backend, prompt] of Object.entries(prompts)) {
        const label = `${backend}, ${interruption.name}`;
        const key = JSON.stringify(await convertToModelMessages(prompt));
        if (!sent.has(key)) sent.set(key, await callModel(script, prompt, []));
        const { requests, errors } = sent.get(key);
        assert.equal(requests.length, 1, `${label}: ${errors}`);
        checkRequest(script, interruption.chunks, requests[0], label);
        assert.deepEqual(
          script.listCallsWithoutReasoning(requests[0]),
          [],
          `${label}: a call of this turn needs reasoning`,
        );
      }
    }
  });
}
