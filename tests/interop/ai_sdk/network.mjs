// The network of one page. Tests inject every fault here, and never change a chat's internals.
import { randomInt } from "node:crypto";
import { setMaxListeners } from "node:events";
import { setTimeout as sleep } from "node:timers/promises";
import { callBackend, config, textOf } from "./support.mjs";

/** @typedef {"send" | "history" | "stream" | "changes" | "stop" | "cluster"} Route */

export const NETWORK_ERROR = "scripted network error";

setMaxListeners(0); // Every request of a page listens to its link.

/** @returns {Route} */
function routeOf(url) {
  if (!url.startsWith("/api/")) return "cluster";
  const [, , , id, action = "history"] = url.split("?")[0].split("/");
  return id ? action : "send";
}

async function addLatency() {
  const { latenciesMs } = config;
  if (latenciesMs) await sleep(latenciesMs[randomInt(latenciesMs.length)]);
}

/** A point at which requests or chunks wait until the test releases them. */
class Gate {
  #reach;
  reached = new Promise((resolve) => {
    this.#reach = resolve;
  });
  #released = new Promise((resolve, reject) => {
    this.release = resolve;
    this.fail = () => reject(new TypeError(NETWORK_ERROR));
  });

  /** @param {AbortSignal} [signal] */
  pass(signal) {
    this.#reach();
    return new Promise((resolve, reject) => {
      signal?.throwIfAborted();
      signal?.addEventListener("abort", () => reject(signal.reason));
      this.#released.then(resolve, reject);
    });
  }
}

export class Network {
  downloadedBytes = 0;
  /** The size of the largest request body. */
  maxUploadBytes = 0;
  /** The messages from which `createChat` has made its latest request, whose body has only the change. */
  requestedMessages;
  /** @type {Route[]} The routes of all requests so far. */
  requests = [];
  /** Passes a send request to the backend. A test can replace it to refuse messages, or to add headers. */
  deliver = (_messages, forward) => forward();
  #headers;
  #link = new AbortController();
  #interceptors = new Map();

  constructor({ version = 7, transport = "default", model = "scripted", user = "ann" } = {}) {
    this.#headers = { "x-version": version, "x-transport": transport, "x-model": model, "x-user": user };
  }

  fetch = async (url, init = {}) => {
    const route = routeOf(String(url));
    this.requests.push(route);
    const forward = () => this.#forward(route, url, init);
    const intercept = this.#interceptors.get(route) ?? forward;
    return intercept(forward, init.signal);
  };

  count(route) {
    return this.requests.filter((requested) => requested === route).length;
  }

  /** Break the open connections, and fail all requests until `restore` is called. */
  disconnect() {
    this.#link.abort(new TypeError(NETWORK_ERROR));
  }

  /** End all faults for later requests. */
  restore() {
    if (this.#link.signal.aborted) this.#link = new AbortController();
    this.#interceptors.clear();
  }

  /**
   * @param {Route} route
   * @param {(forward: () => Promise<Response>, signal?: AbortSignal) => Response | Promise<Response>} handle
   */
  intercept(route, handle) {
    this.#interceptors.set(route, handle);
  }

  interceptOnce(route, handle) {
    this.intercept(route, (forward, signal) => {
      this.#interceptors.delete(route);
      return handle(forward, signal);
    });
  }

  /** @param {"request" | "response"} part What the network loses of the next send request. */
  loseNext(part) {
    this.interceptOnce("send", async (forward) => {
      if (part === "response") await (await forward()).body.cancel();
      throw new TypeError(NETWORK_ERROR);
    });
  }

  holdRequests(route) {
    const gate = new Gate();
    this.intercept(route, (forward, signal) => gate.pass(signal).then(forward));
    return gate;
  }

  holdResponses(route) {
    const gate = new Gate();
    this.intercept(route, async (forward, signal) => {
      const response = await forward();
      await gate.pass(signal);
      return response;
    });
    return gate;
  }

  /** Hold back the chunks of the next answer, starting at the first one of this type. */
  holdChunks(type) {
    const gate = new Gate();
    async function transform(bytes, output) {
      for (const event of Buffer.from(bytes)
        .toString()
        .split(/(?<=\n\n)/)) {
        if (event.includes(`"${type}"`)) await gate.pass();
        output.enqueue(Buffer.from(event));
      }
    }
    this.interceptOnce("send", async (forward) => {
      const response = await forward();
      return new Response(response.body.pipeThrough(new TransformStream({ transform })), response);
    });
    return gate;
  }

  async #forward(route, url, init) {
    const connection = new AbortController();
    const { signal } = connection;
    for (const source of [this.#link.signal, init.signal]) {
      source?.throwIfAborted();
      source?.addEventListener("abort", () => connection.abort(source.reason));
    }
    await addLatency();
    signal.throwIfAborted();
    const response = await this.#request(route, url, { ...init, signal });
    const transform = (bytes, output) => {
      this.downloadedBytes += bytes.length;
      output.enqueue(bytes);
    };
    const body = response.body?.pipeThrough(new TransformStream({ transform }), { signal });
    await addLatency();
    signal.throwIfAborted();
    return new Response(body, response);
  }

  #request(route, url, init) {
    if (route === "cluster") return fetch(url, init);
    const headers = { ...init.headers, ...this.#headers };
    if (route !== "send") return callBackend(url, { ...init, headers });
    // A send request is never aborted before its headers, so that the test knows its outcome.
    const forward = (extra) => callBackend(url, { ...init, headers: { ...headers, ...extra }, signal: undefined });
    this.maxUploadBytes = Math.max(this.maxUploadBytes, init.body.length);
    const messages = this.requestedMessages ?? JSON.parse(init.body).messages;
    if (textOf(messages.findLast(({ role }) => role === "user"))?.includes(" dies ")) headers["x-dies"] = "true";
    return this.deliver(messages, forward);
  }
}
