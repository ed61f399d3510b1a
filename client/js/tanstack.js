// A connection adapter for TanStack AI 1.x, whose backend is `createChatHandler` or Python's `ChatSessions`.
// The requests are specified in docs/reference/tanstack-ai.md. SPDX-License-Identifier: Apache-2.0
import { closeDeadConnections, sendWithTimeouts } from "./connection/timeouts.js";
import { connect, ReadError } from "./durable-streams.js";

export { syncChatList } from "./chat-list.js";

/** @typedef {import("./chat-list.js").ChatSummary} ChatSummary */

const RESPONSE_STARTED = "durable-streams.response-started";
const MESSAGES_REPLACED = "durable-streams.messages-replaced";
const INTERRUPT_BINDING = "tanstack:interruptBinding";
const RETRY_MS = 1000;
/** The backend holds a long poll for up to 15 seconds. */
const RESPONSE_TIMEOUT_MS = 30_000;
const VISIBILITY_CHECK_MS = 250;
const TERMINAL_TYPES = ["RUN_FINISHED", "RUN_ERROR"];
const MESSAGE_START_TYPES = ["TEXT_MESSAGE_START", "TEXT_MESSAGE_CHUNK", "TOOL_CALL_START", "TOOL_CALL_CHUNK"];
/** The end of a run after which a request keeps waiting for another run. The same run can be replayed later. */
const INTERMEDIATE = { type: "RUN_FINISHED", finishReason: "tool_calls", outcome: undefined };
/** The end of a run after which TanStack AI neither executes tools nor asks for approvals. */
const CANCELLED = { finishReason: "stop", outcome: { type: "cancelled" } };

/**
 * @typedef {object} ChatConnection
 * @property {(signal?: AbortSignal) => AsyncIterable<any>} subscribe Called by TanStack AI.
 * @property {(messages: any[], data?: object, signal?: AbortSignal, run?: any) => Promise<void>} send Called by
 *   TanStack AI.
 * @property {() => Promise<void>} cancelRun Called by the `stop` of TanStack AI, but only in the page that sent.
 * @property {() => Promise<void>} stop Stops the latest response that this page has seen or requested.
 */

/**
 * @typedef {object} History
 * @property {any[]} messages
 * @property {string} path
 * @property {string} offset
 * @property {string} lastResponseId
 * @property {string} responseId
 * @property {string} [previousResponseId]
 */

/**
 * Create the `connection` of one `useChat`. It loads the chat's history, and then follows the chat's stream.
 * @param {Partial<import("./durable-streams.js").Options> & {api: string}} options `api` is the backend's URL for the
 *   chat, without a query. The other options are those of `connect`. `fetch` and `credentials` also apply to the
 *   backend. Without `url`, the page reads through `createChatHandler`.
 * @returns {ChatConnection}
 */
export function chatConnection({ api, ...options }) {
  const onRetry = options.onRetry ?? console.warn;
  const streams = options.url ? connect({ ...options, url: options.url }) : undefined;
  const state = new ClientState();
  let reading = new AbortController();
  /** @type {Promise<History | undefined> | undefined} The reply to the page's request, until the page shows it. */
  let reply;
  /** The latest response that the page knows of. */
  let responseId = "";
  /** The response up to which the page has all messages. */
  let lastResponseId = "";
  /** The offset up to which the page has applied all events. It is empty while the page applies more. */
  let appliedOffset = "";
  /** Whether the page's question has failed for a temporary reason, so that the user can send it again. */
  let canRetry = false;
  /** The response whose tool results the page has sent. Even if that has failed, the tools must not run again. */
  let answeredId = "";

  /**
   * Send a request to the backend. On a dead network, it fails after a timeout, and its retry gets a new connection.
   * @param {string} url
   * @param {RequestInit} init
   */
  function callBackend(url, init) {
    const { credentials, fetch = globalThis.fetch } = options;
    const timeouts = {
      responseMs: RESPONSE_TIMEOUT_MS,
      onTimeout: () => closeDeadConnections(fetch, api, credentials),
    };
    return sendWithTimeouts((limited) => fetch(url, limited), { credentials, ...init }, timeouts).then(checkStatus);
  }

  /**
   * Wait for the events after an offset.
   * @param {string} path
   * @param {string} offset
   * @param {AbortSignal} signal
   */
  function readEvents(path, offset, signal) {
    const query = new URLSearchParams({ offset, live: "long-poll" });
    if (!streams) return pollBackend(`${api}/events?${query}`, signal);
    const root = String([options.url].flat()[0]).replace(/\/?$/, "/");
    const url = root + path.split("/").map(encodeURIComponent).join("/");
    return streams.fetch(`${url}?${query}`, { signal }).then(checkStatus);
  }

  /**
   * @param {string} url
   * @param {AbortSignal} signal
   */
  async function pollBackend(url, signal) {
    const page = await callBackend(url, { signal });
    // An idle, hidden tab pauses, because a browser opens only six connections to a host over HTTP/1.1.
    while (page.status === 204 && !state.isRunning && globalThis.document?.hidden) {
      await new Promise((resolve) => setTimeout(resolve, VISIBILITY_CHECK_MS));
      signal.throwIfAborted();
    }
    return page;
  }

  /**
   * Yield the history and the events after it, until the page must load the history again.
   * @param {AbortSignal} signal
   */
  async function* follow(signal) {
    const accepted = await reply;
    /** @type {History} */
    const history = accepted ?? (await callBackend(api, { signal }).then((response) => response.json()));
    signal.throwIfAborted();
    reply = undefined;
    responseId = history.responseId;
    yield* accepted ? state.abandon() : state.reset();
    if (!canRetry || history.offset !== appliedOffset) {
      appliedOffset = "";
      yield* state.replaceMessages(history.messages);
    }
    canRetry = false;
    lastResponseId = history.lastResponseId;

    for (let offset = history.offset; ; ) {
      appliedOffset = offset;
      const page = await readEvents(history.path, offset, signal);
      offset = page.headers.get("stream-next-offset") ?? offset;
      /** @type {any[]} */
      const events = page.status === 204 ? [] : await page.json();
      for (const [index, event] of events.entries()) {
        appliedOffset = "";
        const name = customName(event);
        if (name === MESSAGES_REPLACED) return;
        const isReplay = lastResponseId !== responseId;
        if (name === RESPONSE_STARTED) {
          if (!isReplay) {
            yield* state.reset();
            responseId = event.value;
          }
          lastResponseId = event.value;
        }
        const isFinish = event.type === "RUN_FINISHED";
        const isSuperseded = isFinish && events.slice(index).map(customName).includes(RESPONSE_STARTED);
        // The page must not act on these interrupts, but they have changed their tool calls. The history has the result.
        if (isSuperseded && !isReplay && event.outcome?.type === "interrupt") return;
        const isAnswered = isSuperseded || (isFinish && lastResponseId === answeredId);
        if (isReplay && TERMINAL_TYPES.includes(event.type)) yield { ...event, ...INTERMEDIATE };
        else if (isAnswered) yield { ...event, ...CANCELLED };
        else yield lastResponseId === accepted?.responseId ? bindInterrupts(event, state.requestedId) : event;
      }
      if (page.headers.has("stream-closed")) throw new ReadError({ status: 410, message: "the chat is closed" });
    }
  }

  /** @type {ChatConnection["subscribe"]} */
  async function* subscribe(signal = new AbortController().signal) {
    while (!signal.aborted) {
      reading = new AbortController();
      const interrupted = AbortSignal.any([signal, reading.signal]);
      try {
        for await (const event of follow(interrupted)) {
          interrupted.throwIfAborted();
          state.observe(event);
          yield event;
          interrupted.throwIfAborted();
        }
      } catch (error) {
        if (interrupted.aborted) continue;
        if (!isTemporary(error)) throw error;
        onRetry(/** @type {Error} */ (error));
        await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
      }
    }
  }

  /** @type {ChatConnection["send"]} */
  async function send(messages, data, _signal, { runId, clientTools: tools, resume, headers: runHeaders }) {
    const headers = { ...runHeaders, "content-type": "application/json" };
    const isToolResult = resume ? resume.every(isClientToolResult) : messages.at(-1)?.role === "assistant";
    if (isToolResult) answeredId = lastResponseId;
    // TanStack AI has changed its messages and dropped its parser's state, so the page continues from a new history.
    reading.abort();
    state.requestedId = runId;
    state.isWaitingForAnswer = false;
    // A stop does not abort the request, because it needs the response ID in the reply.
    const request = Promise.resolve(reply)
      .then((previous) => {
        // The page has not missed a turn if its own previous request is the only new one.
        if (previous?.previousResponseId === lastResponseId) lastResponseId = previous.responseId;
        const body = JSON.stringify({ messages, data, lastResponseId, runId, tools, resume });
        canRetry = false;
        return callBackend(api, { method: "POST", headers, body });
      })
      .then((response) => response.json());
    reply = request.catch((error) => {
      canRetry = messages.at(-1)?.role === "user" && isTemporary(error);
      return undefined;
    });
    await request.catch((error) => {
      // Every open page executes a client tool, and the backend accepts only the first result.
      if (!isToolResult || error.status !== 409) throw error;
    });
  }

  async function stop() {
    const id = reply ? (await reply)?.responseId : responseId;
    if (id) await callBackend(`${api}/stop/${id}`, { method: "POST" });
  }

  return { subscribe, send, stop, cancelRun: stop };
}

/** The state of the TanStack AI client, which a connection can change only through events. */
class ClientState {
  /** The ID that TanStack AI has given to the page's latest request. */
  requestedId = "";
  /**
   * Whether the page has the status "streaming" but no assistant message in progress, as after another page's question.
   * Only the end of such a message, or a request of the page, changes that status.
   */
  isWaitingForAnswer = false;
  /** @type {Set<string>} */
  #runIds = new Set();
  /** @type {Set<string>} */
  #activityIds = new Set();

  get isRunning() {
    return this.#runIds.size > 0;
  }

  /** @param {any} event */
  observe({ type, runId, messageId, role }) {
    if (MESSAGE_START_TYPES.includes(type)) this.isWaitingForAnswer = role === "user";
    if (type === "MESSAGES_SNAPSHOT") this.isWaitingForAnswer = this.isRunning;
    if (type === "RUN_STARTED") this.#runIds.add(runId);
    if (TERMINAL_TYPES.includes(type)) this.#runIds.delete(runId);
    if (type === "ACTIVITY_SNAPSHOT") this.#activityIds.add(messageId);
  }

  /** @param {any[]} messages */
  *replaceMessages(messages) {
    if (this.isWaitingForAnswer) {
      // The page may skip the answer's events, so it gets an empty answer, which the snapshot removes.
      const runId = `skipped-${Math.random()}`;
      yield { type: "RUN_STARTED", runId };
      yield { type: "TEXT_MESSAGE_START", messageId: runId, role: "assistant" };
      yield { type: "RUN_FINISHED", runId, ...CANCELLED };
    }
    // A snapshot keeps the activities that it omits, so they first become ordinary messages.
    const activities = [...this.#activityIds].map((id) => ({ id, role: "user", parts: [] }));
    if (activities.length > 0) yield { type: "MESSAGES_SNAPSHOT", messages: [...messages, ...activities] };
    yield { type: "MESSAGES_SNAPSHOT", messages };
    for (const { id, role } of messages) {
      if (role === "activity") this.#activityIds.add(id);
    }
  }

  /** End the active runs, but not the page's request. */
  abandon() {
    return [...this.#runIds].map((runId) => ({ ...INTERMEDIATE, runId }));
  }

  /** End the active runs and the page's request, and withdraw pending approvals by replacing them with an empty list. */
  *reset() {
    const resetId = `reset-${Math.random()}`;
    /** @type {(runId: string, end: object) => any[]} */
    const emptyRun = (runId, end) => [
      { type: "RUN_STARTED", runId },
      { type: "RUN_FINISHED", runId, ...end },
    ];
    yield* this.abandon();
    yield* emptyRun(resetId, { outcome: { type: "interrupt", interrupts: [] } });
    // While a request is waiting, TanStack AI attributes that list to the request's run.
    if (this.requestedId) yield* emptyRun(this.requestedId, CANCELLED);
    yield* emptyRun(resetId, CANCELLED);
  }
}

/**
 * Bind the interrupts of an event to a page's request. TanStack AI cannot resolve those that name another run.
 * @param {any} event
 * @param {string} interruptedRunId
 */
function bindInterrupts(event, interruptedRunId) {
  for (const interrupt of event.outcome?.interrupts ?? []) {
    const binding = interrupt.metadata?.[INTERRUPT_BINDING];
    if (binding) binding.interruptedRunId = interruptedRunId;
  }
  return event;
}

/** @param {{interruptId: string}} resolution */
function isClientToolResult({ interruptId }) {
  return interruptId.startsWith("client_tool_");
}

/** @param {any} event */
function customName(event) {
  return event.type === "CUSTOM" ? event.name : undefined;
}

/** @param {unknown} error */
function isTemporary(error) {
  return !(error instanceof ReadError) || error.status >= 500 || error.status === 429;
}

/** @param {Response} response */
async function checkStatus(response) {
  if (response.ok) return response;
  throw new ReadError({ status: response.status, message: (await response.text()) || undefined });
}
