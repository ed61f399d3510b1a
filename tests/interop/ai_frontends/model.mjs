// The real `chat()` and OpenAI adapter, with a scripted provider. The last word of a question selects its behavior.
import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";
import { chat, toolDefinition } from "@tanstack/ai";
import { openaiCompatibleText } from "@tanstack/ai-openai/compatible";

export const CLIENT_TOOLS = ["client_tool", "client_approval"];
export const PROVIDER_ERROR = "the provider has failed";
/** A slow answer outlasts an access token, including the 10 seconds of clock skew that the server tolerates. */
const SLOW_INTERVAL_MS = 2500;
const FOREVER_MS = 3_600_000;

const inputSchema = { type: "object", properties: { city: { type: "string" } }, required: ["city"] };
const define = (name, options) => toolDefinition({ name, description: "", inputSchema, ...options });
const visit = async ({ city }) => `Visited ${city}`;
const tools = [
  define("client_tool"),
  define("client_approval", { needsApproval: true }),
  define("server_tool").server(visit),
  define("server_approval", { needsApproval: true }).server(visit),
  define("silent_tool").server((_input, { abortSignal: signal }) => sleep(FOREVER_MS, undefined, { signal })),
];

/** Check the rules that real providers have for a prompt. */
function assertValid(messages) {
  const calls = messages.flatMap((message) => message.tool_calls ?? []);
  const resultIds = messages.flatMap((message) => message.tool_call_id ?? []);
  assert.deepEqual(calls.map(({ id }) => id).sort(), resultIds.sort(), "each call needs one result");
  for (const call of calls) JSON.parse(call.function.arguments);
  for (const { role, content, tool_calls } of messages)
    assert.ok(content != null || tool_calls, `empty ${role} message`);
  const turns = messages.filter(({ role, tool_calls }) => role !== "tool" && !tool_calls);
  assert.doesNotMatch(turns.map(({ role }) => role).join(), /user,user/, "each earlier question needs a reply");
}

/** Return the deltas of a behavior. `a+b` calls two tools. */
function deltasOf(kind, callId) {
  const call = (name, index) => [
    { tool_calls: [{ index, id: callId ?? randomUUID(), type: "function", function: { name, arguments: "" } }] },
    { tool_calls: [{ index, function: { arguments: '{"city":' } }] },
    { tool_calls: [{ index, function: { arguments: '"Oslo"}' } }] },
  ];
  const deltas = {
    text: [{ content: "An " }, { content: "answer" }],
    blank: [{ content: "\n" }, { content: " " }],
    indented: [{ content: "\n" }, { content: " " }, { content: "An" }, { content: " " }, { content: "answer" }],
    slow: [..."01234567"].map((content) => ({ content })),
    reasoning: [{ reasoning_content: `Hm ${randomUUID()}` }, { content: "An answer" }],
    failure: [{ content: "An " }, { content: "error" }],
  };
  return deltas[kind] ?? kind.split("+").flatMap(call);
}

/** Yield the provider's SSE text. A behavior that ends with `-hangs` waits for a stop before its last delta. */
async function* play(behavior, signal, callId) {
  const id = randomUUID();
  const encode = (delta, finish_reason) => `data: ${JSON.stringify({ id, choices: [{ delta, finish_reason }] })}\n\n`;
  const kind = behavior.replace(/-hangs$/, "");
  const deltas = deltasOf(kind, callId);
  const last = deltas.pop();
  for (const delta of deltas) {
    yield encode(delta);
    await sleep(kind === "slow" ? SLOW_INTERVAL_MS : 5);
  }
  if (kind === "failure") throw new Error(PROVIDER_ERROR);
  if (kind !== behavior) await sleep(FOREVER_MS, undefined, { signal });
  yield encode(last);
  yield encode({}, last.tool_calls ? "tool_calls" : "stop");
  yield "data: [DONE]\n\n";
}

async function callProvider({ body, signal }, callId) {
  const { messages } = JSON.parse(body);
  try {
    assertValid(messages);
  } catch (error) {
    return Response.json({ error: { message: `${error.message}: ${body}` } }, { status: 400 });
  }
  const { role, content } = messages.at(-1);
  // After a tool, the model reasons before it answers. It fails if the first question has the word "failing".
  const afterTool = JSON.stringify(messages[0].content).includes("failing") ? "failure" : "reasoning";
  const behavior = role === "user" ? (content[0].text ?? content).split(" ").at(-1) : afterTool;
  const stream = ReadableStream.from(play(behavior, signal, callId)).pipeThrough(new TextEncoderStream());
  return new Response(stream, { headers: { "Content-Type": "text/event-stream" } });
}

function findFreeCallId(messages) {
  const usedIds = messages.flatMap(({ parts }) => parts.map(({ id }) => id));
  let index = 0;
  while (usedIds.includes(`call_${index}`)) index++;
  return `call_${index}`;
}

/** Call the model. In a chat whose ID starts with "reuse", it numbers its calls, so a regeneration reuses an ID. */
export function generate({ params }) {
  const callId = params.threadId?.startsWith("reuse") ? findFreeCallId(params.messages) : undefined;
  const fetch = (_url, init) => callProvider(init, callId);
  const adapter = openaiCompatibleText("scripted", { baseURL: "http://model/v1", apiKey: "none", fetch });
  return chat({ ...params, adapter, tools, debug: false });
}
