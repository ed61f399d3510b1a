// A browser tab without a browser: the real chat class of the AI SDK, with one of its real transports.
import assert from "node:assert/strict";
import { randomInt } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";
import { createDurableChatTransport } from "@durable-streams/aisdk-transport";
import * as ai6 from "ai";
import * as ai7 from "ai-7";
import { directFetch, syncChat } from "durable-streams-cluster/ai-sdk";

export const config = JSON.parse(process.argv[2]);
export const tokens = { count: 0, ttlS: 3600 };
let requestCount = 0;

/** Send each request to the next backend, like a load balancer. */
export const callBackend = (path, init) => fetch(config.backends[requestCount++ % config.backends.length] + path, init);

/** Send a page's request. It and its reply are each delayed by one of `config.latenciesMs`. */
async function callWithLatency(path, init) {
  const { latenciesMs } = config;
  if (!latenciesMs) return callBackend(path, init);
  const delay = () => sleep(latenciesMs[randomInt(latenciesMs.length)]);
  await delay();
  const response = await callBackend(path, init);
  await delay();
  return response;
}

async function token() {
  tokens.count++;
  return (await callBackend(`/token?ttl_s=${tokens.ttlS}`)).text();
}

/** Return a new chat ID. The TypeScript backend serves it with the same version of the AI SDK as its pages. */
export const newChatId = (version) => `v${version}-${crypto.randomUUID()}`;
export const storedMessages = async (id) => (await callBackend(`/api/chat/${id}/messages`)).json();
export const removedMessages = async (id) => (await callBackend(`/api/chat/${id}/removed`)).json();
export const textOf = (message) => message?.parts.map((part) => part.text ?? "").join("");
export const withText = (message, text) => ({ ...message, parts: [{ type: "text", text }] });
export const statusOf = (messages) => messages.at(-1)?.metadata?.responseStatus;

/** Replace the messages of a chat, as the backend's own code would. */
export async function updateMessages(id, messages) {
  const response = await callBackend(`/api/chat/${id}/messages`, { method: "PUT", body: JSON.stringify(messages) });
  assert.equal(response.status, 200);
}

export async function stopResponse(id, message) {
  const url = `/api/chat/${id}/stop?response_id=${message.metadata.responseId}`;
  assert.equal((await callBackend(url, { method: "POST" })).status, 204);
}

export async function eventually(check) {
  for (let attempt = 1; ; attempt++) {
    try {
      return await check();
    } catch (error) {
      if (attempt === 50) throw error;
      await sleep(20 * attempt);
    }
  }
}

export class Page {
  errors = [];
  executedCalls = [];
  /** The IDs of all messages that the page has ever had. */
  shownIds = new Set();
  /** A promise that holds back the responses to `syncChat`. */
  connected;
  /** Whether the requests of `syncChat` fail. */
  isOffline = false;
  /** The number of histories that `syncChat` has received. */
  loadCount = 0;
  #resumeCount = 0;
  /** What the network loses of the next send request that ends with a user message: "request" or "response". */
  nextLoss;
  /** Receives the body, the status, the model's prompt and the start time of each send request. */
  onSent = () => {};

  constructor({ id, version, transport = "default", model = "scripted", isPassive = false }) {
    const ai = version === 6 ? ai6 : ai7;
    const { shownIds } = this;
    let messages = [];
    const state = {
      status: "ready",
      get messages() {
        return messages;
      },
      set messages(value) {
        messages = value;
        for (const message of value) shownIds.add(message.id);
      },
      pushMessage: (message) => (state.messages = [...state.messages, structuredClone(message)]),
      replaceMessage: (index, message) => (state.messages = state.messages.with(index, structuredClone(message))),
      snapshot: (value) => structuredClone(value),
    };
    const fetch = async (path, init) => {
      const headers = { ...init.headers, "x-version": version, "x-transport": transport, "x-model": model };
      if (!init.body) return callWithLatency(path, { ...init, headers });
      const body = JSON.parse(init.body);
      const startedAt = performance.now();
      const loss = body.messages.at(-1).role === "user" ? this.nextLoss : undefined;
      if (loss) this.nextLoss = undefined;
      // A send request is never aborted before its headers, so that the test knows its outcome.
      const response =
        loss === "request" ? undefined : await callWithLatency(path, { ...init, headers, signal: undefined });
      const prompt = JSON.parse(response?.headers.get("x-prompt") ?? "null");
      this.onSent({ body, status: response?.status, prompt, startedAt });
      if (!loss) return response;
      await response?.body.cancel();
      throw new Error("scripted loss");
    };
    const fetchAny = (url, init) => (url.startsWith("/api/") ? fetch(url, init) : globalThis.fetch(url, init));
    this.version = version;
    this.isPassive = isPassive;
    this.chat = new ai.AbstractChat({
      id,
      state,
      transport:
        transport === "proxied"
          ? createDurableChatTransport({ api: "/api/chat", fetchClient: fetch })
          : // React's useChat for version 6 wraps the transport, and drops this flag.
            new ai.DefaultChatTransport({
              fetch: transport === "direct" ? directFetch({ url: config.readUrl, token, fetch: fetchAny }) : fetch,
              resumeStreamIsReplay: version === 7,
            }),
      onError: (error) => this.errors.push(error.message),
      onToolCall: ({ toolCall: { toolName, toolCallId } }) => {
        this.executedCalls.push(toolCallId);
        if (toolName === "client_tool" && !this.isPassive) this.chat.addToolOutput({ toolCallId, output: -7 });
      },
      sendAutomaticallyWhen: (options) =>
        !this.isPassive &&
        (ai.lastAssistantMessageIsCompleteWithToolCalls(options) ||
          ai.lastAssistantMessageIsCompleteWithApprovalResponses(options)),
    });
  }

  async load() {
    this.chat.messages = (await (await callBackend(`/api/chat/${this.chat.id}`)).json()).messages;
    return this;
  }

  sync() {
    const fetch = async (path, init) => {
      if (this.isOffline) throw new Error("offline");
      const response = await callWithLatency(path, init);
      const text = await response.text();
      await this.connected;
      if (path.endsWith(this.chat.id)) this.loadCount++;
      return new Response(text || null, { status: response.status });
    };
    const { resumeStream } = this.chat;
    this.chat.resumeStream = () => {
      this.#resumeCount++;
      return resumeStream().finally(() => this.#resumeCount--);
    };
    this.endSync = syncChat(this.chat, { fetch, onRetry: () => {} });
    return this;
  }

  close() {
    this.isPassive = true;
    this.endSync?.();
    this.chat.stop();
  }

  get isBusy() {
    return ["submitted", "streaming"].includes(this.chat.status);
  }

  /** Whether a response is in flight. The status does not show a resume before its headers. */
  get isReceiving() {
    return this.isBusy || this.#resumeCount > 0;
  }

  get pendingApproval() {
    return this.chat.lastMessage?.parts.find((part) => part.state === "approval-requested")?.approval.id;
  }

  assertShows(messages) {
    assert.deepEqual(this.#comparable(this.chat.messages), this.#comparable(messages));
  }

  /** Remove the two differences that docs/reference/ai-sdk.md lists. */
  #comparable(messages) {
    const copy = JSON.parse(JSON.stringify(messages));
    for (const part of copy.flatMap((message) => message.parts)) {
      if (part.state === "output-error" && "rawInput" in part) part.input ??= part.rawInput;
      delete part.rawInput;
      if (this.version === 6) delete part.approval?.approved;
    }
    return copy;
  }
}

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
