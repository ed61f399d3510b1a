// Tabs that run the real page adapters and their frameworks' clients.
import { Chat } from "@ai-sdk/react";
import { ChatClient } from "@tanstack/ai-client";
import { createChat, syncChatList } from "durable-streams-cluster/ai-sdk";
import { chatConnection } from "durable-streams-cluster/tanstack";

const QUESTION = "Hello";
const PHOTO_TYPE = "image/jpeg";

/** @typedef {{api: string, fetch: typeof fetch, id?: string, shareId?: string}} TabOptions */

class Tab {
  /** The number of shown answers that have at least one token. */
  answerCount = 0;
  #notify = () => {};

  /**
   * Wait until the tab shows this many answers. The calls must not overlap.
   * @param {number} count
   */
  async waitForAnswers(count) {
    while (this.answerCount < count) await new Promise((resolve) => (this.#notify = resolve));
  }

  /** @param {{role: string, parts: {text?: string, content?: string}[]}[]} messages */
  show(messages) {
    const answers = messages.filter(({ role }) => role === "assistant");
    this.answerCount = answers.filter(({ parts }) => parts.some((part) => part.text || part.content)).length;
    this.#notify();
  }
}

export class AiSdkTab extends Tab {
  #chat;

  /** @param {TabOptions} options */
  constructor(options) {
    super();
    this.#chat = createChat(Chat, { ...options, onRetry() {} });
    this.#chat["~registerMessagesCallback"](() => this.show(this.#chat.messages));
    this.close = this.#chat.connect();
  }

  /** @param {string} [photo] The photo in Base64. */
  send(photo) {
    const files = photo ? [{ type: "file", mediaType: PHOTO_TYPE, url: `data:${PHOTO_TYPE};base64,${photo}` }] : [];
    return this.#chat.sendMessage({ text: QUESTION, files });
  }

  stop() {
    return this.#chat.stop();
  }
}

export class TanStackTab extends Tab {
  #connection;
  #client;

  /** @param {TabOptions} options */
  constructor({ api, id, ...options }) {
    super();
    this.#connection = chatConnection({ ...options, api: id ? `${api}/${id}` : api, onRetry() {} });
    const onMessagesChange = (messages) => this.show(messages);
    this.#client = new ChatClient({ threadId: id ?? options.shareId, connection: this.#connection, onMessagesChange });
    this.#client.attach();
    this.#client.subscribe();
  }

  /** @param {string} [photo] The photo in Base64. */
  send(photo) {
    const content = [{ type: "text", content: QUESTION }];
    if (photo) content.push({ type: "image", source: { type: "data", value: photo, mimeType: PHOTO_TYPE } });
    return this.#client.sendMessage({ content });
  }

  stop() {
    return this.#connection.stop();
  }

  close() {
    this.#client.unsubscribe();
  }
}

export class Sidebar {
  /** @type {{id: string, isGenerating: boolean}[]} */
  #chats = [];
  #notify = () => {};

  /** @param {{api: string, fetch: typeof fetch}} options */
  constructor(options) {
    const show = (chats) => {
      this.#chats = chats;
      this.#notify();
    };
    syncChatList(show, { ...options, onRetry() {} });
  }

  /**
   * Wait until the list has a chat, and shows no answer in flight for it. The calls must not overlap.
   * @param {string} id
   */
  async waitForChat(id) {
    while (!this.#chats.some((chat) => chat.id === id && !chat.isGenerating)) {
      await new Promise((resolve) => (this.#notify = resolve));
    }
  }
}
