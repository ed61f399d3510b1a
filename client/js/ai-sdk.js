// Keeps a `Chat` of Vercel's AI SDK equal to the chat that the backend stores, through the backend's routes.

import { closeDeadConnections, sendWithTimeouts } from "./connection/timeouts.js";

export { syncChatList } from "./chat-list.js";
export { directFetch } from "./direct-fetch.js";

/** @typedef {import("./chat-list.js").ChatSummary} ChatSummary */

/** `Chat` has no public change listener, so its state is polled in memory. */
const CHECK_INTERVAL_MS = 50;
const RETRY_DELAY_MS = 1000;
/** How long a request may wait for its response. It exceeds the duration of the backend's long poll. */
const RESPONSE_TIMEOUT_MS = 60_000;
const PENDING_TOOL_STATES = ["input-available", "approval-requested"];

/**
 * The members of the AI SDK's `Chat` that `syncChat` uses.
 * @typedef {object} Chat
 * @property {string} id
 * @property {string} status
 * @property {Error} [error]
 * @property {any[]} messages
 * @property {() => string} generateId
 * @property {(message?: any, options?: any) => Promise<void>} sendMessage
 * @property {(options?: any) => Promise<void>} regenerate
 * @property {() => Promise<void>} resumeStream
 * @property {() => Promise<void>} stop
 */

/**
 * @typedef {object} SyncOptions
 * @property {string} [api] The base URL of the backend's routes. The default is `/api/chat`.
 * @property {typeof fetch} [fetch] Sends the requests, for example with extra headers.
 * @property {(error: Error & {status?: number}) => void} [onRetry] Receives each failure that is being retried. By
 *   default, it is logged. If the backend has responded, the error has its `status`, such as 401 after a logout.
 */

/**
 * Load a chat, and keep it up to date with other tabs and across broken connections.
 *
 * Meanwhile, `chat.stop()` stops the response on the server, and the server rejects a request that would remove a
 * message that this page has not shown. A change through `setMessages` stays until the next request stores it, or until
 * the chat changes elsewhere.
 * @param {Chat} chat
 * @param {SyncOptions} [options]
 * @returns {() => void} A function that ends the synchronization. It disconnects the page from a response in flight,
 *   which continues on the server.
 */
export function syncChat(chat, { api = "/api/chat", fetch = globalThis.fetch, onRetry = console.warn } = {}) {
  const controller = new AbortController();
  const { signal } = controller;
  const { sendMessage, regenerate, stop } = chat;
  /**
   * Whether the user's latest request is in flight. If two overlap, `chat.status` is ready when the first one ends.
   * An earlier request does not count, because a refusal of the latest one requires a load.
   */
  let isRequesting = false;
  /** The ID of the answer to the user's latest request. */
  let requestedAnswerId = "";
  /**
   * The ID of an answer during which the page has also received an earlier response. `Chat` tracks only one response,
   * so it may have dropped the answer's tool results.
   */
  let overlappedAnswerId = "";
  /**
   * @type {{error: unknown, questionIds: string[]} | undefined} Set if the user's latest request has failed. An earlier
   *   response that is still in flight overwrites `chat.status` and `chat.error`.
   */
  let failure;
  const isBusy = () => isRequesting || chat.status === "submitted" || chat.status === "streaming";
  const storedIds = new Set();
  /** The IDs of the messages, responses and updates that this page has shown or requested. */
  const knownIds = new Set();
  /** The ID of the newest response or update that this page has shown. */
  let shownId = "";
  /** @type {string | undefined} The value of `shownId` when the page last changed its messages. */
  let basisId;
  /** The ID of the newest response or update that the backend has announced. */
  let announcedId = "";
  /** @type {{announcedId: string, lastMessage: unknown, isLive: boolean} | undefined} The state after the last load. */
  let loaded;
  const timeouts = { responseMs: RESPONSE_TIMEOUT_MS, onTimeout: () => closeDeadConnections(fetch, api) };
  const prototype = Object.getPrototypeOf(chat);
  /** @param {any[]} messages */
  const show = (messages) => Reflect.set(prototype, "messages", messages, chat);

  function rememberMessages() {
    for (const message of chat.messages) {
      const responseId = responseIdOf(message);
      if (responseId && !knownIds.has(responseId)) shownId = responseId;
      // Another tab can continue an assistant message, so only the response's ID says which version was shown.
      knownIds.delete(message.id);
      knownIds.add(responseId ?? message.id);
    }
  }

  /** @param {any} message */
  const isKnown = (message) => knownIds.has(responseIdOf(message) ?? message.id);

  function beginLocalChange() {
    rememberMessages();
    basisId = shownId;
  }

  /** @param {string} path */
  async function request(path, method = "GET", cancel = signal) {
    const url = `${api}/${encodeURIComponent(chat.id)}${path}`;
    const init = method === "GET" ? { signal: AbortSignal.any([signal, cancel]) } : { method, keepalive: true };
    const response = await sendWithTimeouts((options) => fetch(url, options), init, timeouts);
    if (!response.ok) {
      const { status } = response;
      throw Object.assign(new Error(`${method} ${url} failed: ${status} ${await response.text()}`), { status });
    }
    return response.status === 204 ? null : response.json();
  }

  /** @param {() => Promise<void>} step */
  async function repeat(step) {
    while (!signal.aborted) {
      try {
        await step();
        await sleep(CHECK_INTERVAL_MS);
      } catch (error) {
        if (!signal.aborted) onRetry(/** @type {Error} */ (error));
        await sleep(RETRY_DELAY_MS);
      }
    }
  }

  /**
   * Wait for the chat's next change. Do not poll during a response, because any change ends that response. Each tab
   * therefore holds only one of the six connections that a browser opens to a host over HTTP/1.1.
   */
  async function watch() {
    if (isBusy()) return;
    const poll = new AbortController();
    const timer = setInterval(() => {
      if (isBusy()) poll.abort();
    }, CHECK_INTERVAL_MS);
    try {
      announcedId = (await request(`/changes?after=${announcedId}`, "GET", poll.signal)).responseId;
    } catch (error) {
      if (!poll.signal.aborted) throw error;
    } finally {
      clearInterval(timer);
    }
  }

  async function load() {
    const before = { announcedId, lastMessage: chat.messages.at(-1) };
    const isCurrent = loaded?.announcedId === announcedId && loaded.lastMessage === before.lastMessage;
    if (isBusy() || (isCurrent && !loaded?.isLive)) return;
    const { messages: stored, responseId, removedIds = [] } = await request("");
    if (signal.aborted || isBusy() || chat.messages.at(-1) !== before.lastMessage) return;
    for (const message of stored) storedIds.add(message.id);
    // A request whose response was lost has stored its question. If that was removed since, it is not an unsent one.
    for (const id of removedIds) storedIds.add(id);
    const newest = stored.at(-1);
    keepUnsentAnswers(newest, before.lastMessage);
    rememberMessages();
    // If the response failed before this page followed it, only a replay delivers the error.
    const hasMissedError = hasFailed(newest) && chat.status !== "error" && (!loaded || !isKnown(newest));
    if (responseId === basisId && stored.every(isKnown)) {
      show(withStoredAnswers(chat.messages, stored));
    } else {
      basisId = undefined;
      show([...stored, ...unsentMessages()]);
    }
    rememberMessages();
    knownIds.add(responseId);
    shownId = responseId;
    // A replay executes the client tools that were pending when the page was closed. It also replaces an outdated
    // error, such as the rejection of a tool result that another tab has sent first.
    const failedId = chat.status === "error" && responseIdOf(before.lastMessage);
    const hasOutdatedError = failedId && failedId !== responseIdOf(newest);
    const showsNewest = chat.messages.includes(newest);
    const hasMissedTool = (!loaded || newest?.id === overlappedAnswerId) && newest?.parts.some(isPendingTool);
    overlappedAnswerId = "";
    const needsResume = isStreaming(newest) || hasOutdatedError || hasMissedError || hasMissedTool;
    loaded = { ...before, lastMessage: chat.messages.at(-1), isLive: showsNewest && isStreaming(newest) };
    if (!showsNewest || !needsResume) return;
    // A resume would clear the error of the unsent messages that follow, so the response is polled instead.
    if (loaded.lastMessage !== newest) return sleep(RETRY_DELAY_MS);
    await resume();
    if (chat.status === "error" && isStreaming(chat.messages.at(-1))) throw new Error("failed to resume the response");
  }

  /** Follow the newest response. Return early if the user sends a request, because a refusal requires a new load. */
  async function resume() {
    const answerId = requestedAnswerId;
    const response = chat.resumeStream().finally(() => {
      if (requestedAnswerId !== answerId) overlappedAnswerId = requestedAnswerId;
      restoreError();
    });
    const ended = response.then(() => true);
    while (requestedAnswerId === answerId && !signal.aborted) {
      if (await Promise.race([ended, sleep(CHECK_INTERVAL_MS)])) return;
    }
  }

  /** Disconnect from a resumed answer whose turn has started after the last load, so that its question is loaded. */
  async function leaveUnloadedTurn() {
    const last = chat.messages.at(-1);
    if (isRequesting || !isBusy() || !isStreaming(last)) return;
    if (!storedIds.has(last.id) && last.id !== requestedAnswerId) await stop();
  }

  /** Release the connection of a response in flight. Otherwise, a user who switches chats would soon use up all six. */
  async function disconnect() {
    // An abort before the response has begun could lose the user's message.
    do await sleep(CHECK_INTERVAL_MS);
    while (isBusy() && !isStreaming(chat.messages.at(-1)));
    const isSyncedAgain = Object.hasOwn(chat, "messages");
    if (!isSyncedAgain && isStreaming(chat.messages.at(-1))) await stop();
  }

  /** Return the messages of a failed request. They stay on the page, so that `regenerate()` can send them again. */
  function unsentMessages() {
    return chat.messages.filter(({ id }) => failure?.questionIds.includes(id) && !storedIds.has(id));
  }

  /** Show the error of the unsent messages again, after an earlier response has cleared it. */
  function restoreError() {
    if (chat.status !== "ready" || unsentMessages().length === 0) return;
    // `Chat` has no public way to set an error.
    /** @type {any} */ (chat).setStatus({ status: "error", error: failure?.error });
  }

  /**
   * Record the error of the latest request, and the user messages that have received no answer.
   * @param {Set<string>} ownIds The IDs of the page's messages before the request, and the ID of its answer.
   */
  function recordFailure(ownIds) {
    // A resume may have appended another tab's answer after the question.
    const messages = chat.messages.filter(({ id, role }) => role === "user" || ownIds.has(id));
    let start = messages.length;
    while (messages[start - 1]?.role === "user" && !storedIds.has(messages[start - 1].id)) start--;
    failure = { error: chat.error, questionIds: messages.slice(start).map(({ id }) => id) };
  }

  /**
   * @param {(options: object) => Promise<void>} send
   * @param {{body?: object}} [options]
   */
  function submit(send, options) {
    beginLocalChange();
    // The page names the answer, so that its next request can replace an answer that has not arrived.
    const answerId = chat.generateId();
    const body = { ...options?.body, knownIds: [...knownIds], answerId };
    knownIds.add(answerId);
    requestedAnswerId = answerId;
    isRequesting = true;
    failure = undefined;
    const ownIds = new Set([...chat.messages.map(({ id }) => id), answerId]);
    return send({ ...options, body }).finally(() => {
      // `Chat` continues only its last message, and appends an earlier answer again if the user has removed it.
      const index = chat.messages.findIndex(({ id }) => id === requestedAnswerId);
      if (index >= 0 && index < chat.messages.length - 1) overlappedAnswerId = requestedAnswerId;
      if (requestedAnswerId !== answerId) return restoreError();
      isRequesting = false;
      if (chat.status === "error") recordFailure(ownIds);
    });
  }

  // `setMessages` assigns to this property. The `Chat` itself changes its state directly.
  Object.defineProperty(chat, "messages", {
    configurable: true,
    get: () => Reflect.get(prototype, "messages", chat),
    set(messages) {
      beginLocalChange();
      show(messages);
    },
  });
  chat.sendMessage = (message, options) => {
    // Version 7 would continue an earlier answer if that has an unsent approval, and the backend refuses to do so.
    if (!message && chat.messages.at(-1)?.role === "user") return submit(regenerate, options);
    return submit((extended) => sendMessage(message, extended), options);
  };
  chat.regenerate = (options) => submit(regenerate, options);
  chat.stop = async () => {
    // The response's ID arrives with the headers of the request that has started it.
    while (chat.status === "submitted" && !isStreaming(chat.messages.at(-1))) await sleep(CHECK_INTERVAL_MS);
    const responseId = chat.messages.filter(isStreaming).at(-1)?.metadata.responseId;
    await Promise.all([stop(), responseId && request(`/stop?response_id=${responseId}`, "POST")]);
  };
  detectDeadNetwork(chat, timeouts);
  repeat(watch);
  repeat(load);
  repeat(leaveUnloadedTurn);
  return () => {
    controller.abort();
    Object.assign(chat, { sendMessage, regenerate, stop });
    Reflect.deleteProperty(chat, "messages");
    disconnect();
  };
}

/** The transports that `detectDeadNetwork` has changed. Chats can share one. */
const watchedTransports = new WeakSet();

/**
 * Make a chat's requests fail when their response or its keep-alive comments are overdue, so that `syncChat` recovers.
 * The AI SDK has no timeout, and no public way to reach a chat's transport.
 * @param {any} chat
 * @param {Parameters<typeof sendWithTimeouts>[2]} timeouts
 */
function detectDeadNetwork({ transport }, timeouts) {
  if (!transport || !("fetch" in transport) || watchedTransports.has(transport)) return;
  watchedTransports.add(transport);
  const send = transport.fetch;
  /** @type {typeof fetch} */
  const watchedFetch = (input, init = {}) =>
    sendWithTimeouts((options) => (send ?? fetch)(input, options), init, timeouts);
  transport.fetch = watchedFetch;
}

/**
 * Return the page's messages, with the stored version of each assistant message.
 * @param {any[]} local
 * @param {any[]} stored
 */
function withStoredAnswers(local, stored) {
  const answers = new Map(stored.filter(responseIdOf).map((message) => [message.id, message]));
  return local.map((message) => answers.get(message.id) ?? message);
}

/**
 * Copy the tool results and approvals that the page has not sent yet to the stored message.
 * @param {any} stored
 * @param {any} local
 */
function keepUnsentAnswers(stored, local) {
  if (!responseIdOf(stored) || responseIdOf(stored) !== responseIdOf(local)) return;
  for (const [index, part] of stored.parts.entries()) {
    const answer = local.parts[index];
    const isAnswered = answer?.state === "approval-responded" || String(answer?.state).startsWith("output-");
    if (isPendingTool(part) && isAnswered && answer.toolCallId === part.toolCallId) stored.parts[index] = answer;
  }
}

/** @param {any} message */
const responseIdOf = (message) => (message?.role === "assistant" ? message.metadata?.responseId : undefined);
/** @param {any} message */
const isStreaming = (message) => message?.role === "assistant" && message.metadata?.responseStatus === "streaming";
/** @param {any} message */
const hasFailed = (message) => message?.role === "assistant" && message.metadata?.responseStatus === "failed";
/** @param {any} part */
const isPendingTool = (part) => /^(tool-|dynamic-tool$)/.test(part.type) && PENDING_TOOL_STATES.includes(part.state);
/** @param {number} delayMs */
const sleep = (delayMs) => new Promise((resolve) => setTimeout(resolve, delayMs));
