// Keeps a page's list of chats up to date, through the routes of a JavaScript chat handler.

import { sleep, throwIfAborted } from "./connection/abort.js";
import { closeDeadConnections, sendWithTimeouts } from "./connection/timeouts.js";

/** The pause between two requests. One response covers all changes during the pause. */
const REFRESH_INTERVAL_MS = 250;
const RETRY_DELAY_MS = 1000;
/** How long a request may wait for its response. It exceeds the duration of the backend's long poll. */
const RESPONSE_TIMEOUT_MS = 30_000;

/**
 * An entry of a user's chat list.
 * @typedef {object} ChatSummary
 * @property {string} id
 * @property {string} title The first 100 characters of the chat's first user message.
 * @property {boolean} isGenerating Whether an answer is in flight. It also becomes false after a crash of the backend.
 * @property {number} updatedAtMs The time of the last change, in Unix milliseconds. During an answer, it is the time of
 *   its start.
 * @property {string} [shareId] The ID with which anyone can read the chat, if it is shared.
 */

/**
 * Load the signed-in user's chats, and report them again after each change and after the end of each failure.
 *
 * It pauses while the tab is hidden, because a browser opens only six connections to a host over HTTP/1.1.
 * @param {(chats: ChatSummary[]) => void} onChange Receives all chats, starting with the one that changed last. While
 *   the user is logged out, the list is empty.
 * @param {{api?: string, fetch?: typeof globalThis.fetch, onRetry?: (error: Error & {status?: number}) => void}} [options]
 *   `api` is the URL of the chat handler, by default `/api/chat`. `fetch` sends the requests. `onRetry` receives each
 *   failure that is being retried, with the `status` of the response if there was one. By default, it is logged.
 * @returns {() => void} A function that ends the synchronization.
 */
export function syncChatList(onChange, { api = "/api/chat", fetch = globalThis.fetch, onRetry = console.warn } = {}) {
  const { document } = globalThis;
  const timeouts = { responseMs: RESPONSE_TIMEOUT_MS, onTimeout: () => closeDeadConnections(fetch, api) };
  let request = new AbortController();
  let hasEnded = false;
  let version = "";
  let hasFailed = false;

  function abortIfHidden() {
    if (document.hidden) request.abort();
  }

  /** @param {AbortSignal} signal */
  async function poll(signal) {
    // After a failure, a long poll would hide the recovery until the next change.
    const url = `${api}?after=${hasFailed ? "" : version}`;
    const response = await sendWithTimeouts((init) => fetch(url, init), { signal }, timeouts);
    const { status } = response;
    if (status === 204) return;
    if (status === 401 && version) {
      version = "";
      onChange([]);
    }
    if (!response.ok)
      throw Object.assign(new Error(`GET ${url} failed: ${status} ${await response.text()}`), { status });
    const list = await response.json();
    throwIfAborted(signal);
    version = list.version;
    hasFailed = false;
    onChange(list.chats);
  }

  async function run() {
    while (!hasEnded) {
      request = new AbortController();
      let delayMs = REFRESH_INTERVAL_MS;
      try {
        if (!document?.hidden) await poll(request.signal);
      } catch (error) {
        if (!request.signal.aborted) {
          hasFailed = true;
          onRetry(/** @type {Error} */ (error));
        }
        delayMs = RETRY_DELAY_MS;
      }
      await sleep(delayMs);
    }
  }

  document?.addEventListener("visibilitychange", abortIfHidden);
  run();
  return () => {
    hasEnded = true;
    request.abort();
    document?.removeEventListener("visibilitychange", abortIfHidden);
  };
}
