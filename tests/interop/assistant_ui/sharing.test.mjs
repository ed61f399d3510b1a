// What the page of a shared chat's visitor holds and executes, with the real assistant-ui runtime.
// The first argument of the process is the cluster's URL.
import assert from "node:assert/strict";
import { test } from "node:test";
import { Chat, useChat } from "@ai-sdk/react";
import { AssistantRuntimeProvider, useAssistantTool } from "@assistant-ui/react";
import { useAISDKRuntime } from "@assistant-ui/react-ai-sdk";
import { isToolUIPart } from "ai";
import { createChat } from "durable-streams-cluster/ai-sdk";
import { Cluster } from "durable-streams-cluster/server";
import { createChatHandler } from "durable-streams-cluster/server/ai-sdk";
import { createElement, useEffect } from "react";
import { create } from "react-test-renderer";
import { eventually } from "./eventually.mjs";

const [url] = process.argv.slice(2);
const API = "http://backend/api/chat";
const STEP = { type: "start-step" };
const INPUT = { email: "owner@example.com" };

const call = (toolCallId, fields) => ({
  type: "tool-input-available",
  toolCallId,
  toolName: "invite",
  input: INPUT,
  ...fields,
});
const partialCall = (toolCallId) => [
  { type: "tool-input-start", toolCallId, toolName: "invite" },
  { type: "tool-input-delta", toolCallId, inputTextDelta: JSON.stringify(INPUT) },
];
const result = (toolCallId, fields) => ({ type: "tool-output-available", toolCallId, output: "sent", ...fields });
const approvalRequest = (toolCallId) => ({ type: "tool-approval-request", toolCallId, approvalId: toolCallId });
const callsOf = (messages) => messages.flatMap(({ parts }) => parts).filter(isToolUIPart);
const summarize = (calls) => calls.map(({ toolCallId, state }) => `${toolCallId} ${state}`);

/** A page whose tool never returns. */
class Page {
  executed = [];
  /** Each tool call that the page has held at any time. */
  heldCalls = [];

  constructor(t, options) {
    const chat = createChat(Chat, {
      api: API,
      onToolCall: ({ toolCall }) => void this.executed.push(toolCall),
      ...options,
    });
    this.chat = chat;
    chat["~registerMessagesCallback"](() => this.heldCalls.push(...structuredClone(callsOf(chat.messages))));
    const execute = (input) => new Promise(() => this.executed.push(input));
    const tool = { toolName: "invite", type: "frontend", parameters: { type: "object" }, execute };
    function Tool() {
      useAssistantTool(tool);
      return null;
    }
    function App() {
      useEffect(() => chat.connect(), []);
      const runtime = useAISDKRuntime(useChat({ chat }));
      return createElement(AssistantRuntimeProvider, { runtime }, createElement(Tool));
    }
    const root = create(createElement(App));
    t.after(() => root.unmount());
  }
}

/** A shared chat whose owner sends requests without a page. Each answer waits before it ends. */
class SharedChat {
  tenant = crypto.randomUUID();
  visitors = [];
  #answer;

  constructor(t) {
    this.t = t;
    this.handler = createChatHandler({
      cluster: new Cluster({ url }),
      authenticate: () => this.tenant,
      shareSecret: "s".repeat(32),
      leaseSeconds: 60, // A stall of the machine must not fail an answer.
      clientTools: ["invite"],
      generate: () => this.#answer,
    });
    t.after(() => this.handler.close({ timeoutMs: 0 }));
  }

  static async create(t) {
    const chat = new SharedChat(t);
    await chat.handler.updateMessages("chat", () => [chat.question()], chat);
    chat.shareId = (await (await chat.post("/chat/share")).json()).shareId;
    await chat.visit();
    return chat;
  }

  fetch = (target, init) => this.handler(new Request(target, init));
  messages = () => this.handler.messages("chat", this);
  question = () => ({ id: crypto.randomUUID(), role: "user", parts: [{ type: "text", text: "Invite me." }] });

  post(path, body) {
    const headers = { "content-type": "application/json" };
    return this.fetch(API + path, { method: "POST", headers, body: JSON.stringify(body) });
  }

  async visit() {
    const page = new Page(this.t, { shareId: this.shareId, fetch: this.fetch });
    this.visitors.push(page);
    await eventually(() => assert.ok(page.chat.messages.length > 0));
  }

  async ask(chunks, options) {
    await this.#run([...(await this.messages()), this.question()], chunks, options);
  }

  /** Add `fields` to the last tool call, and continue its answer. */
  async answerCall(fields, chunks) {
    const messages = structuredClone(await this.messages());
    Object.assign(callsOf(messages).at(-1), fields);
    await this.#run(messages, chunks);
  }

  /** Start a response. Return the writer of its chunks, and the owner's HTTP response. */
  async start(messages) {
    const answer = new TransformStream();
    this.#answer = answer.readable;
    const { responseId: lastResponseId } = await (await this.fetch(`${API}/chat`)).json();
    const response = await this.post("", { id: "chat", messages, lastResponseId });
    assert.equal(response.status, 200);
    return { writer: answer.writable.getWriter(), response };
  }

  /** Run a response. One visitor arrives while it is in flight, and all visitors receive its chunks before its end. */
  async #run(messages, chunks, { end = "finish" } = {}) {
    const text = crypto.randomUUID();
    const { writer, response } = await this.start(messages);
    for (const chunk of [...chunks, { type: "data-progress", data: text }]) await writer.write(chunk);
    await this.visit();
    await eventually(() => {
      for (const { chat } of this.visitors) {
        assert.equal(chat.status, "streaming");
        assert.equal(chat.lastMessage.parts.at(-1)?.data, text);
      }
    });
    await writer.write({ type: end });
    await writer.close();
    await response.text();
  }

  /** Check that all visitors end up with these stored calls, and that none has held an unfinished call. */
  async assertCalls(expected) {
    await this.visit();
    const messages = await this.messages();
    const stored = callsOf(messages).filter((part) => expected.includes(summarize([part])[0]));
    assert.deepEqual(summarize(stored), expected);
    for (const part of stored.filter(({ errorText }) => errorText)) part.errorText = "An error occurred.";
    for (const { chat, heldCalls, executed } of this.visitors) {
      await eventually(() => {
        assert.deepEqual(chat.lastMessage.metadata, messages.at(-1).metadata);
        assert.equal(chat.status, "ready");
        assert.deepEqual(callsOf(chat.messages), stored);
      });
      assert.deepEqual(
        summarize(heldCalls.filter((part) => !part.state.startsWith("output-") || part.preliminary)),
        [],
      );
      assert.deepEqual(executed, []);
    }
    const replay = await this.fetch(`${API}/shared/${this.shareId}/stream`);
    assert.doesNotMatch(await replay.text(), /"type":"tool-/);
  }
}

test("only the owner's page executes a pending call", async (t) => {
  const chat = await SharedChat.create(t);
  await chat.ask([STEP, call("a")]);
  const owner = new Page(t, { id: "chat", fetch: chat.fetch, onToolCall: undefined });
  await eventually(() => assert.deepEqual(owner.executed, [INPUT]));
  await chat.assertCalls([]);
});

test("a visitor gets no unfinished call, also after a later question", async (t) => {
  const chat = await SharedChat.create(t);
  await chat.ask([
    STEP,
    ...partialCall("partial"),
    call("dynamic", { dynamic: true }),
    call("preliminary"),
    result("preliminary", { preliminary: true }),
    call("requested"),
    approvalRequest("requested"),
    call("approved"),
    approvalRequest("approved"),
    { type: "tool-approval-response", approvalId: "approved", approved: true },
  ]);
  await chat.assertCalls([]);
  await chat.ask([STEP]);
  await chat.assertCalls([]);
});

test("a visitor gets the finished calls in their stored order", async (t) => {
  const chat = await SharedChat.create(t);
  await chat.ask([
    ...[STEP, call("a"), call("b", { dynamic: true }), result("b"), result("a")],
    ...[STEP, call("discarded"), result("discarded"), { type: "reset-step" }],
    ...[call("a"), { type: "tool-output-error", toolCallId: "a", errorText: "Failed." }],
    ...[STEP, call("a")],
  ]);
  await chat.assertCalls(["a output-available", "b output-available", "a output-error"]);
});

test("a visitor gets a call once a continuation has its result", async (t) => {
  const chat = await SharedChat.create(t);
  await chat.ask([STEP, call("a")]);
  await chat.answerCall({ state: "output-available", output: "sent" }, [STEP, call("b"), approvalRequest("b")]);
  await chat.assertCalls(["a output-available"]);
  await chat.answerCall({ state: "approval-responded", approval: { id: "b", approved: false } }, [
    { type: "tool-output-denied", toolCallId: "b" },
  ]);
  await chat.assertCalls(["a output-available", "b output-denied"]);
});

test("a visitor gets no text of an error", async (t) => {
  const chat = await SharedChat.create(t);
  await chat.ask([STEP, call("a"), { type: "tool-output-error", toolCallId: "a", errorText: "secret" }]);
  await chat.assertCalls(["a output-error"]);
  assert.match(JSON.stringify(await chat.messages()), /secret/);
  assert.doesNotMatch(await (await chat.fetch(`${API}/shared/${chat.shareId}`)).text(), /secret/);
});

test("a visitor gets interrupted calls as errors", async (t) => {
  const chat = await SharedChat.create(t);
  await chat.ask([STEP, call("a"), ...partialCall("b")], { end: "abort" });
  await chat.assertCalls(["a output-error", "b output-error"]);
});

test("a visitor gets no call whose output assistant-ui treats as a missing result", async (t) => {
  const chat = await SharedChat.create(t);
  await chat.ask([STEP, call("a"), result("a", { output: { __aui_modelContent: [], value: null } })]);
  await chat.ask([STEP, call("b")]);
  await chat.answerCall({ state: "output-available", output: { __aui_modelContent: [] } }, [STEP]);
  const parts = [{ type: "tool-invite", toolCallId: "c", state: "output-available", input: INPUT }];
  await chat.handler.updateMessages(
    "chat",
    (messages) => [{ id: "imported", role: "assistant", parts }, ...messages],
    chat,
  );
  await chat.assertCalls(["a output-available"]);
});

test("a visitor's page is denied during an answer when the owner stops sharing", async (t) => {
  const chat = await SharedChat.create(t);
  const { writer, response } = await chat.start([...(await chat.messages()), chat.question()]);
  await writer.write({ type: "data-progress", data: "public" });
  const [{ chat: page }] = chat.visitors;
  let connection;
  t.after(page.connect((state) => (connection = state)));
  await eventually(() => assert.equal(page.lastMessage.parts.at(-1)?.data, "public"));
  await chat.fetch(`${API}/chat/share`, { method: "DELETE" });
  await writer.write({ type: "data-progress", data: "secret" });
  await eventually(() => assert.equal(connection, "denied"));
  assert.doesNotMatch(JSON.stringify(page.messages), /secret/);
  await writer.close();
  assert.match(await response.text(), /secret/);
});
