// A browser tab without a browser: the real chat class of the AI SDK, either plain or from `createChat`.
import assert from "node:assert/strict";
import { setTimeout as sleep } from "node:timers/promises";
import { createDurableChatTransport } from "@durable-streams/aisdk-transport";
import { eventually } from "./eventually.mjs";
import { Network } from "./network.mjs";
import { callBackend, config, statusOf, storedMessages, textOf } from "./support.mjs";
import * as v6 from "./v6/frontend.mjs";
import * as v7 from "./v7/frontend.mjs";

export const TOOL_OUTPUT = -7;

/** The state that a UI framework provides to a chat. */
class ChatState {
  status = "ready";
  #messages = [];
  #onRender;

  constructor(onRender) {
    this.#onRender = onRender;
  }

  get messages() {
    return this.#messages;
  }

  set messages(messages) {
    this.#messages = messages;
    this.#onRender(messages);
  }

  pushMessage(message) {
    this.messages = [...this.messages, structuredClone(message)];
  }

  replaceMessage(index, message) {
    this.messages = this.messages.with(index, structuredClone(message));
  }

  snapshot(value) {
    return structuredClone(value);
  }
}

export class Page {
  errors = [];
  executedCalls = [];
  /** The states that `connect` has reported. */
  connections = [];
  tokenCount = 0;
  /** Receives each list of messages that the page displays. */
  onRender = () => {};

  /** A passive page neither executes tools nor sends automatic requests. `init` has further options of the chat. */
  constructor({ id, version, transport, model, user, isSynced = false, isPassive = false, tokenTtlS = 3600, ...init }) {
    const ai = version === 6 ? v6 : v7;
    this.version = version;
    this.user = user;
    this.isSynced = isSynced;
    this.isPassive = isPassive;
    this.network = new Network({ version, transport, model, user });
    const token = async () => {
      this.tokenCount++;
      return (await callBackend(`/token?chat_id=${id}&ttl_s=${tokenTtlS}`)).text();
    };
    let { fetch } = this.network;
    if (transport === "direct") fetch = ai.directFetch({ url: config.readUrl, token, fetch, onRetry() {} });
    const options = {
      id,
      state: new ChatState((messages) => this.onRender(messages)),
      onError: (error) => this.errors.push(error.message),
      onToolCall: ({ toolCall: { toolName, toolCallId } }) => {
        this.executedCalls.push(toolCallId);
        if (toolName === "client_tool" && !this.isPassive) this.chat.addToolOutput({ toolCallId, output: TOOL_OUTPUT });
      },
      sendAutomaticallyWhen: (context) =>
        !this.isPassive &&
        (ai.lastAssistantMessageIsCompleteWithToolCalls(context) ||
          ai.lastAssistantMessageIsCompleteWithApprovalResponses(context)),
      ...init,
    };
    if (isSynced) {
      const prepareSendMessagesRequest = (request) => {
        this.network.requestedMessages = structuredClone(request.messages);
        return init.prepareSendMessagesRequest?.(request);
      };
      this.chat = ai.createChat(ai.AbstractChat, { ...options, fetch, prepareSendMessagesRequest, onRetry() {} });
      return;
    }
    if (transport === "proxied") {
      options.transport = createDurableChatTransport({ api: "/api/chat", fetchClient: fetch });
    } else {
      // React's useChat for version 6 wraps the transport, and drops this flag.
      options.transport = new ai.DefaultChatTransport({ fetch, resumeStreamIsReplay: version === 7 });
    }
    this.chat = new ai.AbstractChat(options);
  }

  /** Load the history into a plain page. */
  async load() {
    this.chat.messages = (await (await callBackend(`/api/chat/${this.chat.id}`)).json()).messages;
    return this;
  }

  connect() {
    this.disconnect = this.chat.connect((state) => this.connections.push(state));
    return this;
  }

  /** Close the tab, which leaves its answer running on the server. */
  close() {
    this.isPassive = true;
    this.disconnect?.();
    if (!this.isSynced) this.chat.stop();
    for (const route of ["send", "history", "stop"]) this.network.holdRequests(route);
    this.network.disconnect();
  }

  send(text) {
    return this.chat.sendMessage({ text });
  }

  approve(approved = true) {
    return this.chat.addToolApprovalResponse({ id: this.pendingApproval, approved });
  }

  get connection() {
    return this.connections.at(-1);
  }

  get texts() {
    return this.chat.messages.map(textOf);
  }

  get queue() {
    return this.chat.experimental_queuedMessages ?? [];
  }

  get isBusy() {
    return ["submitted", "streaming"].includes(this.chat.status);
  }

  /** Whether a synchronized page has nothing to do but to wait for a change. */
  get isWatching() {
    return (
      !this.isBusy &&
      this.connection === "connected" &&
      this.network.requests.findLast((route) => route !== "cluster") === "changes"
    );
  }

  get pendingApproval() {
    return this.chat.lastMessage?.parts.find((part) => part.state === "approval-requested")?.approval.id;
  }

  async waitUntilWatching() {
    await eventually(() => assert.ok(this.isWatching));
    return this;
  }

  waitForFirstWords() {
    return eventually(() => assert.deepEqual([this.texts.at(-1), this.chat.status], ["Answer to ", "streaming"]));
  }

  /** Wait until the page is ready, and both the page and the store have these texts. */
  waitForTexts(texts) {
    return eventually(async () => {
      assert.deepEqual(this.texts, texts);
      this.assertShows(await storedMessages(this.chat.id));
      assert.deepEqual([this.chat.status, this.chat.error], ["ready", undefined]);
    });
  }

  assertShows(messages) {
    assert.deepEqual(this.comparable(this.chat.messages), this.comparable(messages));
  }

  /** Remove the two differences that docs/reference/ai-sdk.md lists. */
  comparable(messages) {
    const copy = JSON.parse(JSON.stringify(messages));
    for (const part of copy.flatMap((message) => message.parts)) {
      if (part.state === "output-error" && "rawInput" in part) part.input ??= part.rawInput;
      delete part.rawInput;
      if (this.version === 6) delete part.approval?.approved;
    }
    return copy;
  }

  describe() {
    const { status, error } = this.chat;
    const { connection, texts } = this;
    const requests = this.network.requests.slice(-8).join(" ");
    return JSON.stringify({
      connection,
      status,
      error: error?.message,
      texts,
      queue: this.queue.map(textOf),
      requests,
    });
  }
}

/** Check a new plain page that loads and resumes the chat, and return it. */
export async function assertFreshLoadShows(options, messages) {
  const page = await new Page({ ...options, isPassive: true }).load();
  assert.deepEqual(page.chat.messages, messages);
  const resumed = page.chat.resumeStream().then(() => "ended");
  // An automatic continuation can start after the load, and may never end. The caller then checks again.
  while (!(await Promise.race([resumed, sleep(1000)]))) {
    assert.deepEqual(await storedMessages(options.id), messages);
  }
  page.assertShows(messages);
  assert.equal(page.chat.status, statusOf(messages) === "failed" ? "error" : "ready");
  return page;
}
