// The requests of chat pages, sent with node:http. The real pages would take too much CPU time from the backend.
import { Agent, request } from "node:http";
import { json } from "node:stream/consumers";
import { finished } from "node:stream/promises";

/** @import { IncomingMessage } from "node:http" */

/** How long a request waits for the head of its response, as in the real pages. */
const RESPONSE_TIMEOUT_MS = 30_000;
const FIRST_TOKEN = "<first>";

/** @type {Map<string | undefined, Agent>} The connections of each user's browser. */
const agents = new Map();

/** A tab that shows one chat. Each method throws if a request fails. */
class Page {
  #options;
  #listVersion = "";

  /**
   * @param {number} port
   * @param {string | undefined} user
   * @param {string} chatId For a visitor, it is `shared/SHARE_ID`.
   */
  constructor(port, user, chatId) {
    if (!agents.has(user)) agents.set(user, new Agent({ keepAlive: true, maxFreeSockets: Infinity }));
    const headers = { "content-type": "application/json", ...(user && { user }) };
    this.#options = { agent: agents.get(user), host: "127.0.0.1", port, headers };
    this.chatId = chatId;
    this.api = `/api/chat/${chatId}`;
  }

  /**
   * Send a GET request, or a POST request if there is a body.
   * @param {string} path
   * @param {object} [body]
   * @returns {Promise<IncomingMessage>}
   */
  request(path, body) {
    return new Promise((resolve, reject) => {
      const method = body ? "POST" : "GET";
      const outgoing = request({ ...this.#options, method, path });
      const timer = setTimeout(() => outgoing.destroy(new Error("timeout")), RESPONSE_TIMEOUT_MS);
      outgoing.on("error", reject);
      outgoing.on("response", (response) => {
        clearTimeout(timer);
        if (response.statusCode < 300) {
          resolve(response);
        } else {
          response.resume();
          reject(new Error(`status ${response.statusCode}`));
        }
      });
      outgoing.end(body && JSON.stringify(body));
    });
  }

  /**
   * Receive a response without parsing it.
   * @param {string} [path] By default, the chat's history.
   */
  async download(path = this.api) {
    const response = await this.request(path);
    await finished(response.resume());
  }

  /** Load the history, from which `poll` continues. */
  async load() {
    const { responseId, offset } = await json(await this.request(this.api));
    this.position = { responseId, offset };
  }

  /** @returns {Promise<string>} */
  async share() {
    const { shareId } = await json(await this.request(`${this.api}/share`, {}));
    return shareId;
  }

  async pollList() {
    const response = await this.request(`/api/chat?after=${this.#listVersion}`);
    if (response.statusCode === 204) {
      response.resume();
      return;
    }
    const list = await json(response);
    this.#listVersion = list.version;
  }
}

/** A page with the AI SDK's `createChat`. */
export class AiSdkPage extends Page {
  /**
   * Send questions, and read the whole answer. Return the time at which its first token arrived.
   * @param {string[]} questions
   */
  async ask(questions) {
    const messages = questions.map((text) => createMessage({ type: "text", text }));
    const response = await this.request("/api/chat", { id: this.chatId, messages });
    try {
      return await readAnswer(response.iterator({ destroyOnReturn: false }), /\[DONE\]/, /"type":"error"/);
    } finally {
      // The connection can be reused only after the end of the body.
      response.resume();
    }
  }

  poll() {
    return this.download(`${this.api}/changes?after=${this.position.responseId}`);
  }

  resume() {
    return this.download(`${this.api}/stream`);
  }
}

/** A TanStack AI page that reads through its backend. */
export class TanStackPage extends Page {
  /**
   * Send questions, and read the whole answer. Return the time at which its first token arrived.
   * @param {string[]} questions
   */
  async ask(questions) {
    const messages = questions.map((content) => createMessage({ type: "text", content }));
    const history = await json(await this.request(this.api, { messages, data: {} }));
    return readAnswer(this.follow(history), /RUN_FINISHED/, /RUN_ERROR/);
  }

  poll() {
    return this.download(`${this.api}/events?offset=${this.position.offset}&live=long-poll&idle=true`);
  }

  resume() {
    return this.download(`${this.api}/events?offset=-1&live=long-poll`);
  }

  /** @param {{offset: string}} position */
  async *follow({ offset }) {
    for (;;) {
      const response = await this.request(`${this.api}/events?offset=${offset}&live=long-poll`);
      offset = response.headers["stream-next-offset"] ?? offset;
      yield Buffer.concat(await response.toArray());
    }
  }
}

/** @param {object} part */
function createMessage(part) {
  return { id: crypto.randomUUID(), role: "user", parts: [part] };
}

/**
 * Read an answer, and return the time at which its first token arrived.
 * @param {AsyncIterable<Buffer>} chunks
 * @param {RegExp} endPattern
 * @param {RegExp} errorPattern
 */
async function readAnswer(chunks, endPattern, errorPattern) {
  let firstTokenAtMs;
  let previous = "";
  for await (const chunk of chunks) {
    const current = chunk.toString();
    // A match can span two chunks.
    const text = previous + current;
    previous = current;
    if (text.includes(FIRST_TOKEN)) firstTokenAtMs ??= performance.now();
    if (errorPattern.test(text)) throw new Error("failed answer");
    if (!endPattern.test(text)) continue;
    if (firstTokenAtMs === undefined) throw new Error("empty answer");
    return firstTokenAtMs;
  }
  throw new Error("truncated answer");
}
