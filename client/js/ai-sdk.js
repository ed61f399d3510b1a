// The page's side of a stored chat of Vercel's AI SDK, as specified in docs/reference/ai-sdk.md.
// SPDX-License-Identifier: Apache-2.0
import { ChatRoutes, SharedChatRoutes } from "./ai-sdk/routes.js";
import { isBusy, Synchronizer } from "./ai-sdk/synchronizer.js";

export { syncChatList } from "./chat-list.js";
export { directFetch } from "./direct-fetch.js";

/** @import { AbstractChat, ChatInit, ChatStatus, HttpChatTransportInitOptions, UIMessage } from "ai" */
/** @import { Callbacks } from "./ai-sdk/synchronizer.js" */

/** @typedef {import("./chat-list.js").ChatSummary} ChatSummary */

/**
 * The state of a chat's connection. It is `loading` until the history has arrived, and `reconnecting` after a later
 * failure. It is `denied` while the backend responds with status 401, 403 or 404, for example after a logout.
 * @typedef {"loading" | "connected" | "reconnecting" | "denied"} ConnectionState
 */

/**
 * The options of `DefaultChatTransport`. `api`, `fetch`, `headers` and `credentials` apply to all routes.
 * @typedef {Omit<HttpChatTransportInitOptions<UIMessage>, "prepareReconnectToStreamRequest">} TransportOptions
 */

/**
 * @typedef {object} SyncOptions
 * @property {string} [id] The chat ID. It is required unless `shareId` is given.
 * @property {string} [shareId] Makes the chat a read-only view of a shared chat. It then ignores `id`, `onToolCall` and
 *   `sendAutomaticallyWhen`.
 * @property {(error: Error) => void} [onRetry] Receives each failure that is being retried. By default, it is logged.
 * @property {boolean} [keepWaiting] Lets a question wait for another member's answer after a disconnect. `fetch` must
 *   then refuse requests after a logout, as in `useKeptChat`.
 */

/**
 * The method that `createChat` adds to a `Chat`.
 * @typedef {object} Connectable
 * @property {(onChange?: (state: ConnectionState) => void) => () => void} connect Loads the chat and keeps it up to
 *   date, until the returned function is called. An answer in flight then continues on the server. `onChange` receives
 *   the current state at once, and each later state.
 */

/**
 * Create a `Chat` that stays equal to the stored chat, across tabs and broken connections.
 *
 * It sends no request until `connect` is called or a message is sent, so it can be created during a render. A message
 * waits for the history, and `stop()` stops the answer on the server.
 * @template {new (init: never) => object} ChatClass
 * @param {ChatClass} Chat Your framework's class, such as `Chat` from `@ai-sdk/react`.
 * @param {Omit<ConstructorParameters<ChatClass>[0], "transport"> & TransportOptions & SyncOptions
 *   & ({id: string} | {shareId: string})} options The options of that class, with those of the transport in place of
 *   `transport`.
 * @returns {InstanceType<ChatClass> & Connectable}
 * @throws {TypeError} An argument is invalid.
 */
export function createChat(Chat, options) {
  const id = options?.shareId ?? options?.id;
  if (typeof Chat !== "function" || typeof id !== "string" || id === "") {
    throw new TypeError("createChat needs your framework's Chat class and a chat ID, as in createChat(Chat, { id })");
  }
  if ("transport" in options) {
    throw new TypeError('createChat creates the transport; pass options such as "api" and "headers" directly');
  }
  // The owner of a shared chat chooses its tool calls, so they must not run in a visitor's page.
  const overrides = options.shareId ? { onToolCall: undefined, sendAutomaticallyWhen: undefined } : {};
  // The public types are structural, because a framework's package can have its own copy of the package `ai`.
  const chat = createSubclassInstance(/** @type {never} */ (Chat), { ...options, ...overrides, id });
  return /** @type {InstanceType<ChatClass> & Connectable} */ (chat);
}

/**
 * @param {new (init: ChatInit<UIMessage>) => AbstractChat<UIMessage>} Chat
 * @param {ChatInit<UIMessage> & TransportOptions & SyncOptions & {id: string}} options
 * @returns {Connectable}
 */
function createSubclassInstance(Chat, options) {
  const { sendAutomaticallyWhen, onToolCall, onError, onRetry = console.warn } = options;
  const routes = options.shareId ? new SharedChatRoutes(options) : new ChatRoutes(options);

  class StoredChat extends Chat {
    #synchronizer;

    constructor() {
      super({
        ...options,
        transport: {
          resumeStreamIsReplay: true,
          sendMessages: async (request) => this.#synchronizer.submit(request),
          reconnectToStream: async ({ abortSignal }) => this.#synchronizer.takeResumedStream(abortSignal),
        },
        onToolCall: (context) => (this.#synchronizer.isOwnResponse ? onToolCall?.(context) : undefined),
        sendAutomaticallyWhen: () => this.#synchronizer.prepareContinuation(),
      });
      /** @param {Error} error */
      const showError = (error) => {
        super.setStatus({ status: "error", error });
        onError?.(error);
      };
      /** @type {Callbacks} */
      const callbacks = {
        showError,
        onRetry,
        isStepComplete: async (messages) => Boolean(await sendAutomaticallyWhen?.({ messages })),
        runTool: async (toolCall) => onToolCall?.({ toolCall }),
      };
      this.#synchronizer = new Synchronizer(this, routes, callbacks, options);

      // The base class defines these methods as fields, so an override cannot reach them through `super`.
      const { sendMessage, regenerate, addToolApprovalResponse, stop } = /** @type {AbstractChat<UIMessage>} */ (this);
      /**
       * Start an edit or a regeneration. With a queue, the base class first calls `this.stop()` if it is busy. That must
       * not stop another member's answer, so the page disconnects from that answer beforehand.
       * @param {() => Promise<void>} start
       */
      const rewrite = async (start) => {
        if (options.experimental_queue && isBusy(this.status) && !this.#synchronizer.isOwnResponse) await stop();
        return start();
      };
      /** @type {AbstractChat<UIMessage>["sendMessage"]} */
      this.sendMessage = (message, request) => {
        if (message?.messageId) {
          this.#synchronizer.prepareEdit();
          return rewrite(() => sendMessage(message, request));
        }
        if (message) return sendMessage(message, request);
        this.#synchronizer.prepareManualContinuation();
        // The base class would continue an earlier answer whose approval has failed, instead of the last message.
        if (this.lastMessage?.role === "user") return this.regenerate(request);
        const continuation = { ...request, messageId: this.lastMessage?.id };
        return sendMessage(undefined, continuation);
      };
      /** @type {AbstractChat<UIMessage>["regenerate"]} */
      this.regenerate = (request) => {
        const messageId = this.#synchronizer.prepareRegeneration(request?.messageId);
        return rewrite(() => regenerate({ ...request, messageId }));
      };
      /** @type {AbstractChat<UIMessage>["addToolApprovalResponse"]} */
      this.addToolApprovalResponse = (decision) => {
        this.#synchronizer.recordDecision(decision.id);
        return addToolApprovalResponse(decision);
      };
      /** @type {AbstractChat<UIMessage>["stop"]} */
      this.stop = () => {
        this.#synchronizer.stop();
        return stop();
      };
    }

    /** @type {Connectable["connect"]} */
    connect = (onChange) => this.#synchronizer.connect(onChange);

    /** @param {{status: ChatStatus, error?: Error}} update */
    setStatus(update) {
      // The end of a replaced response must not overwrite the status of the response that has replaced it.
      if (update.status === "ready" && (this.#synchronizer.isReceiving || this.error)) return;
      const endsResponse = isBusy(this.status) && !isBusy(update.status);
      if (endsResponse) this.#synchronizer.finishResponse(update.error);
      super.setStatus(update);
    }
  }

  return new StoredChat();
}
