// The routes of backend.py on `createChatHandler`, with the real `streamText` and a scripted model.
import { setTimeout as sleep } from "node:timers/promises";
import { convertToModelMessages, jsonSchema, stepCountIs, streamText, tool } from "ai";
import { Cluster, mint, tenantPrefix } from "durable-streams-cluster/server";
import { createChatHandler } from "durable-streams-cluster/server/ai-sdk";

const [url, signingKey, leaseSeconds] = process.argv.slice(2);
const PAUSES_MS = { hangs: 3_600_000, dies: 300, lasts: 16_000, slow: 300 };
/** The steps of the kind `repeated_tool`. All their calls have one ID, as with some providers. */
const REPEATED_TOOLS = ["client_tool", "client_tool", "approved_tool"];
const USAGE = { inputTokens: { total: 1 }, outputTokens: { total: 1 } };
const inputSchema = jsonSchema({ type: "object", properties: { city: { type: "string" } } });
const textOf = (message) => message.parts.map((part) => part.text ?? "").join("");
const questionOf = (messages) => messages.findLast(({ role }) => role === "user")?.parts[0].text ?? "";
/** Receives the messages and the user that `generate` gets for a request. */
const promptListeners = new WeakMap();

async function applyEnding(ending, signal) {
  if (ending === "fails") throw new Error("scripted failure");
  await sleep(PAUSES_MS[ending] ?? 0, undefined, { signal });
}

/** Yield the parts of one model call. The ending says what happens after the first delta. */
async function* play(kind, ending, question, signal, id = crypto.randomUUID()) {
  if (kind === "text") {
    yield { type: "text-start", id };
    yield { type: "text-delta", id, delta: "Answer to " };
    // Pages get the text of an error part, but a generic text after an exception.
    if (ending === "errs") yield { type: "error", error: "scripted failure" };
    await applyEnding(ending, signal);
    yield { type: "text-delta", id, delta: question };
    yield { type: "text-end", id };
  } else {
    yield { type: "tool-input-start", id, toolName: kind };
    yield { type: "tool-input-delta", id, delta: '{"city":"Os' };
    await applyEnding(ending, signal);
    yield { type: "tool-input-delta", id, delta: 'lo"}' };
    yield { type: "tool-input-end", id };
    yield { type: "tool-call", toolCallId: id, toolName: kind, input: '{"city":"Oslo"}' };
  }
  yield { type: "finish", finishReason: { unified: kind === "text" ? "stop" : "tool-calls" }, usage: USAGE };
}

async function generate({ messages: received, signal, request, user }) {
  // The script depends only on the stored messages, and not on the backend's instruction to continue.
  const messages = received.filter(({ id }) => !id.endsWith("-continue"));
  promptListeners.get(request)?.({ messages: received, user });
  const question = questionOf(messages) || "text ends 0"; // A page can remove the question while a tool runs.
  const [kind, ending, number] = question.split(" ");
  // In half of the tool calls, the ending applies to what follows the call.
  const isEndingLate = kind !== "text" && number % 2 === 1 && ending !== "dies";
  let isFirstStep = messages.at(-1).role !== "assistant";
  const calls = messages.at(-1).parts.filter((part) => part.toolCallId);
  const repeatedTool = kind === "repeated_tool" && REPEATED_TOOLS[calls.length];
  const model = {
    specificationVersion: "v3",
    provider: "scripted",
    modelId: "scripted",
    supportedUrls: {},
    async doStream({ abortSignal }) {
      if (repeatedTool) {
        return { stream: ReadableStream.from(play(repeatedTool, "ends", question, abortSignal, calls[0]?.toolCallId)) };
      }
      let stepEnding = isFirstStep && isEndingLate ? "ends" : ending;
      if (ending === "fails_once") stepEnding = isFirstStep ? "errs" : "hangs";
      const parts = play(isFirstStep ? kind : "text", stepEnding, question, abortSignal);
      isFirstStep = false;
      return { stream: ReadableStream.from(parts) };
    },
  };
  async function runApprovedTool({ city }) {
    if (ending === "hangs_in_tool") await applyEnding("hangs", signal);
    return city;
  }
  const tools = {
    client_tool: tool({ inputSchema }),
    approved_tool: tool({ inputSchema, needsApproval: true, execute: runApprovedTool }),
    server_tool: tool({ inputSchema, execute: ({ city }) => applyEnding(ending, signal).then(() => city) }),
  };
  const prompt = await convertToModelMessages(received, { tools });
  const options = { model, tools, messages: prompt, stopWhen: stepCountIs(2), abortSignal: signal, onError() {} };
  return streamText(options).toUIMessageStream({ onError: (error) => String(error) });
}

/** Return a handler for each transport. */
function createHandlers(options) {
  const common = {
    cluster: new Cluster({ url, signingKey }),
    authenticate,
    generate,
    clientTools: ["client_tool"],
    onError(error) {
      if (!/scripted/.test(error)) console.error(error);
    },
    ...options,
  };
  return { default: createChatHandler(common), direct: createChatHandler({ ...common, readUrl: url }) };
}

/** Each chat has its own tenant and users, so that concurrent tests do not share their limits. */
async function authenticate(request) {
  const [, , , id] = new URL(request.url).pathname.split("/");
  const tenant = id ?? (await request.clone().json()).id;
  return { tenant, user: `${request.headers.get("x-user") ?? "ann"}.${tenant}` };
}

const handlers = createHandlers({ leaseSeconds: Number(leaseSeconds) });

/** Return handlers whose writer is as silent as a dead process: its appends and heartbeats never arrive. */
function createDyingHandlers() {
  function fetchUnlessWriter(target, init) {
    const isWriter = init.headers.has("producer-id") || init.headers.has("stream-lease");
    return isWriter ? new Promise(() => {}) : fetch(target, init);
  }
  return createHandlers({ cluster: new Cluster({ url, signingKey, fetch: fetchUnlessWriter }), leaseSeconds: 3 });
}

async function send(transport, request) {
  const prompt = new Promise((resolve) => promptListeners.set(request, resolve));
  const dies = request.headers.has("x-dies");
  const response = await (dies ? createDyingHandlers() : handlers)[transport](request);
  if (response.status !== 200 || !request.headers.has("x-report-prompt")) return response;
  const { messages, user } = await prompt;
  response.headers.set("x-user", user);
  const received = messages.map((message) => ({ id: message.id, text: textOf(message) }));
  response.headers.set("x-prompt", JSON.stringify(received));
  return response;
}

export async function serve(request) {
  const { pathname, searchParams } = new URL(request.url);
  const [, , , id, action] = pathname.split("/");
  const transport = request.headers.get("x-transport") ?? "default";
  const chats = handlers.default;
  if (pathname === "/token") {
    const ttlSeconds = Number(searchParams.get("ttl_s"));
    return new Response(await mint(signingKey, { read: tenantPrefix(searchParams.get("chat_id")), ttlSeconds }));
  }
  if (request.method === "POST" && !id) return send(transport, request);
  if (action === "complete") {
    const options = { tenant: id, user: `ann.${id}` };
    return Response.json((await chats.completeAnswer(id, searchParams.get("question_id"), options)).status);
  }
  if (action === "removed") return Response.json(await chats.removedMessages(id, { tenant: id }));
  if (action !== "messages") return handlers[transport](request);
  if (request.method === "GET") return Response.json(await chats.messages(id, { tenant: id }));
  const messages = await request.json();
  await chats.updateMessages(id, () => messages, { tenant: id });
  return new Response();
}
