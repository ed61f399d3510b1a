// Keeps a `Chat` of Vercel's AI SDK equal to the chat that `UIMessageStreams` stores, through the backend's routes.

/** `Chat` has no public change listener, so its state is polled in memory. */
const CHECK_INTERVAL_MS = 50;
const RETRY_DELAY_MS = 1000;
const PENDING_TOOL_STATES = ["input-available", "approval-requested"];

/**
 * The members of the AI SDK's `Chat` that `syncChat` uses.
 * @typedef {object} Chat
 * @property {string} id
 * @property {string} status
 * @property {any[]} messages
 * @property {(message?: any, options?: any) => Promise<void>} sendMessage
 * @property {(options?: any) => Promise<void>} regenerate
 * @property {() => Promise<void>} resumeStream
 * @property {() => Promise<void>} stop
 */

/**
 * @typedef {object} SyncOptions
 * @property {string} [api] The base URL of the backend's routes. The default is `/api/chat`.
 * @property {typeof fetch} [fetch] Sends the requests, for example with extra headers.
 * @property {(error: unknown) => void} [onRetry] Receives each failure that is being retried. By default, it is logged.
 */

/**
 * Load a chat, and keep it up to date with other tabs and across broken connections.
 *
 * Meanwhile, `chat.stop()` stops the response on the server, and the server rejects an edit or a regeneration that
 * would remove a message that this page has not shown.
 * @param {Chat} chat
 * @param {SyncOptions} [options]
 * @returns {() => void} A function that ends the synchronization.
 */
export function syncChat(chat, { api = "/api/chat", fetch = globalThis.fetch, onRetry = console.warn } = {}) {
  const controller = new AbortController();
  const { signal } = controller;
  const { sendMessage, regenerate, stop } = chat;
  /** The number of the user's requests in flight. If two overlap, `chat.status` is ready when the first one ends. */
  let requestCount = 0;
  const isBusy = () => requestCount > 0 || chat.status === "submitted" || chat.status === "streaming";
  const storedIds = new Set();
  /** The ID of the newest response that the backend has announced. */
  let announcedId = "";
  /** @type {{announcedId: string, lastMessage: unknown} | undefined} The state after the last load. */
  let loaded;

  /** @param {string} path */
  async function request(path, method = "GET") {
    const url = `${api}/${encodeURIComponent(chat.id)}${path}`;
    const response = await fetch(url, method === "GET" ? { signal } : { method, keepalive: true });
    if (!response.ok) throw new Error(`${method} ${url} failed: ${response.status} ${await response.text()}`);
    return response.status === 204 ? null : response.json();
  }

  /** @param {() => Promise<void>} step */
  async function repeat(step) {
    while (!signal.aborted) {
      try {
        await step();
        await sleep(CHECK_INTERVAL_MS);
      } catch (error) {
        if (!signal.aborted) onRetry(error);
        await sleep(RETRY_DELAY_MS);
      }
    }
  }

  async function watch() {
    announcedId = (await request(`/changes?after=${announcedId}`)).responseId;
  }

  async function load() {
    const before = { announcedId, lastMessage: chat.messages.at(-1) };
    const isCurrent = loaded?.announcedId === announcedId && loaded.lastMessage === before.lastMessage;
    if (isBusy() || (isCurrent && !isStreaming(before.lastMessage))) return;
    const { messages } = await request("");
    if (signal.aborted || isBusy() || chat.messages.at(-1) !== before.lastMessage) return;
    for (const message of messages) storedIds.add(message.id);
    const newest = messages.at(-1);
    // A replay executes the client tools that were pending when the page was closed. It also replaces an outdated
    // error, such as the rejection of a tool result that another tab has sent first.
    const shownId = before.lastMessage?.metadata?.responseId;
    const hasOutdatedError = chat.status === "error" && shownId && shownId !== newest?.metadata.responseId;
    const needsResume = isStreaming(newest) || hasOutdatedError || (!loaded && newest?.parts.some(isPendingTool));
    keepUnsentAnswers(newest, before.lastMessage);
    // A message whose request has failed stays on the page, so that `regenerate()` can send it again.
    const unsent = chat.messages.filter((message) => message.role === "user" && !storedIds.has(message.id));
    if (chat.status === "error" && unsent.includes(before.lastMessage)) messages.push(...unsent);
    chat.messages = messages;
    loaded = { ...before, lastMessage: chat.messages.at(-1) };
    if (!needsResume) return;
    await chat.resumeStream();
    if (chat.status === "error" && isStreaming(chat.messages.at(-1))) throw new Error("failed to resume the response");
  }

  /**
   * @param {(options: object) => Promise<void>} send
   * @param {{body?: object}} [options]
   */
  function submit(send, options) {
    const knownIds = chat.messages.flatMap(({ id, metadata }) => [id].concat(metadata?.responseId ?? []));
    requestCount++;
    return send({ ...options, body: { ...options?.body, knownIds } }).finally(() => requestCount--);
  }

  chat.sendMessage = (message, options) => submit((extended) => sendMessage(message, extended), options);
  chat.regenerate = (options) => submit(regenerate, options);
  chat.stop = async () => {
    // The response's ID arrives with the headers of the request that has started it.
    while (chat.status === "submitted" && !isStreaming(chat.messages.at(-1))) await sleep(CHECK_INTERVAL_MS);
    const responseId = chat.messages.filter(isStreaming).at(-1)?.metadata.responseId;
    await Promise.all([stop(), responseId && request(`/stop?response_id=${responseId}`, "POST")]);
  };
  repeat(watch);
  repeat(load);
  return () => {
    controller.abort();
    Object.assign(chat, { sendMessage, regenerate, stop });
  };
}

/**
 * Copy the tool results and approvals that the page has not sent yet to the stored message.
 * @param {any} stored
 * @param {any} local
 */
function keepUnsentAnswers(stored, local) {
  if (!stored || stored.metadata.responseId !== local?.metadata?.responseId) return;
  for (const [index, part] of stored.parts.entries()) {
    const answer = local.parts[index];
    const isAnswered = answer?.state === "approval-responded" || answer?.state?.startsWith("output-");
    if (isPendingTool(part) && isAnswered && answer.toolCallId === part.toolCallId) stored.parts[index] = answer;
  }
}

/** @param {any} message */
const isStreaming = (message) => message?.metadata?.responseStatus === "streaming";
/** @param {any} part */
const isPendingTool = (part) => PENDING_TOOL_STATES.includes(part.state);
/** @param {number} delayMs */
const sleep = (delayMs) => new Promise((resolve) => setTimeout(resolve, delayMs));
