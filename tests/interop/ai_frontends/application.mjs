// `createChatHandler` and its pages in one process. The first argument of the process is the cluster's URL.
import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { ChatClient } from "@tanstack/ai-client";
import { Cluster } from "durable-streams-cluster/server";
import { createChatHandler } from "durable-streams-cluster/server/tanstack";
import { chatConnection } from "durable-streams-cluster/tanstack";
import { eventually } from "./eventually.mjs";
import { CLIENT_TOOLS, generate } from "./model.mjs";

export const [url] = process.argv.slice(2);
export const API = "http://backend/api/chat";
export const question = (id, content) => ({ id, role: "user", parts: [{ type: "text", content }] });
const partsOf = (messages) => messages.flatMap(({ parts }) => parts);
export const textOf = (messages) => partsOf(messages).flatMap((part) => (part.type === "text" ? part.content : []));
export const callStatesOf = (messages) =>
  partsOf(messages).flatMap((part) => (part.type === "tool-call" ? part.state : []));

/** A handler with one tenant and one chat. The header `user` selects another member. */
export class Application {
  tenant = randomUUID();
  user = "ann";
  errors = [];
  /** The names of the client tools that pages have executed. */
  executed = [];
  /** A promise for which client tools wait before they return. */
  toolGate;

  constructor(t, options) {
    this.t = t;
    this.chats = createChatHandler({
      cluster: new Cluster({ url }),
      authenticate: (request) =>
        request.headers.has("anonymous")
          ? undefined
          : { tenant: this.tenant, user: request.headers.get("user") ?? this.user },
      generate,
      clientTools: CLIENT_TOOLS,
      shareSecret: "s".repeat(32),
      leaseSeconds: 60, // A stall of the machine must not fail an answer.
      onError: (error) => this.errors.push(error),
      ...options,
    });
    t.after(() => this.chats.close({ timeoutMs: 0 }));
  }

  messages = () => this.chats.messages("chat", this);
  list = () => this.chats.listChats(this);

  /** Store a conversation, and return its texts. */
  async seed(turnCount) {
    const turns = Array.from({ length: turnCount }, (_, index) => [
      question(`q${index}`, `Question ${index}`),
      { ...question(`a${index}`, "word ".repeat(1000)), role: "assistant" },
    ]);
    await this.chats.updateMessages("chat", () => turns.flat(), this);
    return textOf(turns.flat());
  }

  request(method, path, body, headers) {
    const init = { method, headers: { "content-type": "application/json", ...headers }, body: JSON.stringify(body) };
    return this.chats(new Request(API + path, init));
  }

  /** Send a request as a current page would. */
  async post(messages, fields) {
    const { responseId } = await (await this.request("GET", "/chat")).json();
    return this.request("POST", "/chat", { messages, lastResponseId: responseId, removedIds: [], ...fields });
  }

  /** Return a page that has loaded its history. */
  open(id, headers, network) {
    return this.#load(this.createPage({ id, headers, network }));
  }

  /** Return a visitor's page that has loaded its history. It has the same tools as every other page. */
  visit(shareId, network) {
    return this.#load(this.createPage({ shareId, headers: { anonymous: "true" }, network }));
  }

  async #load(page) {
    page.subscribe();
    await eventually(() => assert.equal(page.getConnectionStatus(), "connected"));
    // A request cannot remove a message that the page has shown within the same millisecond.
    const loadedAtMs = Date.now();
    await eventually(() => assert.ok(Date.now() > loadedAtMs));
    return page;
  }

  createPage({ id = "chat", shareId, headers = {}, network = (_, send) => send(), ...options } = {}) {
    const fetch = (target, init) =>
      network(init, () => this.chats(new Request(target, { ...init, headers: { ...init.headers, ...headers } })));
    const connection =
      options.connection ?? chatConnection({ api: shareId ? API : `${API}/${id}`, shareId, fetch, onRetry() {} });
    const tools = CLIENT_TOOLS.map((name) => ({
      __toolSide: "client",
      name,
      description: "",
      inputSchema: { type: "object", properties: { city: { type: "string" } }, required: ["city"] },
      needsApproval: name === "client_approval",
      execute: async () => {
        const count = this.executed.push(name);
        await this.toolGate;
        return count;
      },
    }));
    const page = new ChatClient({ threadId: id, connection, tools, ...options });
    page.attach();
    this.t.after(() => page.unsubscribe());
    const currentError = () => connection.currentError({ error: page.getError(), isLoading: page.getIsLoading() });
    return Object.assign(page, { keptConnection: connection, stopResponse: connection.stop, currentError });
  }
}

export const waitForApproval = (page) =>
  eventually(() => assert.ok(page.getInterrupts()[0].canResolve && !page.getIsLoading()));

export function waitForText(pages, text) {
  return eventually(() => {
    for (const page of pages) {
      assert.deepEqual(textOf(page.getMessages()), text);
      assert.ok(!page.getIsLoading() && !page.getSessionGenerating());
      assert.match(page.getStatus(), /ready|error/);
    }
  });
}
