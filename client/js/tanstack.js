// A connection adapter for TanStack AI 1.x, whose backend is `createChatHandler` or Python's `TanStackChats`.
// The requests are specified in docs/reference/tanstack-ai.md. SPDX-License-Identifier: Apache-2.0
import { Backend, SharedBackend } from "./tanstack/backend.js";
import { Session } from "./tanstack/session.js";

export { syncChatList } from "./chat-list.js";

/** @typedef {import("./chat-list.js").ChatSummary} ChatSummary */

/** With `pageSize`, TanStack AI passes only the new messages to `send`, as if the user had removed all others. */
const PAGING_TEXT = 'chatConnection loads the history itself; remove the option "history" from useChat';

/**
 * @typedef {object} ChatConnection
 * @property {(signal?: AbortSignal) => AsyncIterable<any>} subscribe Called by TanStack AI.
 * @property {(messages: any[], data?: object, signal?: AbortSignal, run?: any) => Promise<void>} send Called by
 *   TanStack AI.
 * @property {(threadId: string, options?: {limit?: number}) => Promise<any>} hydrate Called by TanStack AI.
 * @property {() => Promise<void>} cancelRun Called by the `stop` of TanStack AI, but only in the page that sent.
 * @property {() => Promise<void>} stop Stops the latest response that this page has seen or requested. It retries until
 *   the backend is reachable. While a question waits for another member's answer, it cancels only that wait.
 * @property {(chat: {error?: Error, isLoading?: boolean}) => Error | undefined} currentError Takes the result of
 *   `useChat`, and returns its `error` unless the chat has recovered. TanStack AI itself keeps an error until the page's
 *   next request. Without such an error, an idle page gets the reason why its question is still unsent.
 */

/**
 * Create the `connection` of one `useChat`. It loads the chat's history, and then follows the chat's stream.
 * @param {Partial<import("./durable-streams.js").Options> & {api: string, shareId?: string, keepWaiting?: boolean}}
 *   options `api` is the backend's URL for the chat, without a query. With `shareId`, it is the handler's URL, and the
 *   page is a read-only view of that shared chat. `keepWaiting` lets a question wait for another member's answer after
 *   an unmount. `fetch` must then refuse requests after a logout, as in `useKeptChat`. The other options are those of
 *   `connect`. `fetch` and `credentials` also apply to the backend. Without `url`, the page reads through
 *   `createChatHandler`.
 * @returns {ChatConnection}
 */
export function chatConnection({ api, shareId, keepWaiting, ...options }) {
  const backend = shareId === undefined ? new Backend(api, options) : new SharedBackend(api, shareId, options);
  const session = new Session(backend, { keepWaiting });
  let isPaged = false;
  return {
    subscribe: (signal = new AbortController().signal) => session.subscribe(signal),
    // A stop does not abort the request, because it needs the response ID in the reply. The session itself decides
    // whether a request outlasts the subscription.
    async send(messages, data, _signal, run) {
      if (isPaged) throw new TypeError(PAGING_TEXT);
      await session.send(messages, data, run);
    },
    async hydrate(_threadId, paging) {
      isPaged = paging?.limit !== undefined;
      if (isPaged) throw new TypeError(PAGING_TEXT);
      return { messages: [], activeRun: null, interrupts: null };
    },
    cancelRun: () => session.stop(),
    stop: () => session.stop(),
    currentError: (chat) => session.currentError(chat),
  };
}
