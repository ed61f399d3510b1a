// A chat backend for TanStack AI. docs/reference/tanstack-ai.md specifies its routes. SPDX-License-Identifier: Apache-2.0
import { ChatBackend } from "./chats/backend.js";
import { ignoreMissing, NO_STORE, RequestError, toRefusal } from "./chats/errors.js";
import { copyJson, isSame, readJsonObject, respond } from "./chats/json.js";
import { createId } from "./chats/store.js";
import { ClusterError } from "./cluster.js";
import {
  COMPACTED,
  customEvent,
  customName,
  MESSAGES_REPLACED,
  requireSupportedEvents,
  STOPPED,
} from "./tanstack/events.js";
import { resolveResume } from "./tanstack/input.js";
import { LiveTails, readEvents } from "./tanstack/live-tails.js";
import { ChatLog } from "./tanstack/log.js";
import { toPrompt } from "./tanstack/prompt.js";
import { findNewMessages, parseRequest, planRequest, planUpdate } from "./tanstack/requests.js";
import { compactChat, endResponse, ResponseWriter, readAfterEnd } from "./tanstack/responses.js";
import { failIfRunIsTruncated } from "./tanstack/truncation.js";
import { toVisitorEvents, toVisitorHistory } from "./tanstack/visitors.js";

/** @import { RunAgentResumeItem, StreamChunk, UIMessage } from "@tanstack/ai" */
/** @import { ChatContext } from "./chats/backend.js" */
/** @import { EventPage } from "./tanstack/live-tails.js" */
/** @import { Message } from "./tanstack/transcript.js" */

/** The body of a poll after which the page loads the history. */
const RELOAD_EVENTS = [customEvent(MESSAGES_REPLACED, {})];

/** @typedef {import("./chats/backend.js").ChatOptions} ChatOptions */
/** @typedef {import("./chats/user-limits.js").ChatLimits} ChatLimits */
/** @typedef {import("./chats/backend.js").Login} Login */
/** @typedef {import("./chats/backend.js").ChatMethods} ChatMethods */
/** @typedef {import("../chat-list.js").ChatSummary} ChatSummary */

/**
 * The options of `chat()` that belong to one response.
 * @typedef {object} ChatParams
 * @property {UIMessage[]} messages The stored conversation.
 * @property {string} threadId The chat ID.
 * @property {string} runId The response ID.
 * @property {AbortController} abortController Aborted by a stop, but not by a disconnect of the page.
 * @property {RunAgentResumeItem[]} [resume] The page's answers to interrupts, such as approvals.
 * @property {string} [parentRunId] The response that has raised those interrupts.
 */

/**
 * What `generate` receives.
 * @typedef {object} GenerateContext
 * @property {ChatParams} params Pass all of them to `chat()`.
 * @property {string} tenant The owner of the chat.
 * @property {string} user The user who has sent the request.
 * @property {string} chatId
 * @property {Record<string, any>} body The request's JSON. `data` has the page's `forwardedProps`, and `tools` its tool
 *   definitions. Do not trust it.
 * @property {Request} request The request, whose body has been read.
 */

/**
 * What `beforeSend` receives.
 * @typedef {object} SendContext
 * @property {UIMessage[]} newMessages The new or changed user messages. A regeneration or a continuation has none.
 * @property {string} tenant The owner of the chat.
 * @property {string} user The user who has sent the request.
 * @property {string} chatId
 * @property {GenerateContext["body"]} body The request's JSON. Do not trust it.
 * @property {Request} request The request, whose body has been read.
 */

/**
 * What `onFinish` receives.
 * @typedef {object} FinishContext
 * @property {UIMessage[]} messages The stored messages that the response has added or changed.
 * @property {string} responseId
 * @property {"finished" | "stopped" | "failed"} status
 * @property {string} tenant The owner of the chat.
 * @property {string} user The user who has sent the request.
 * @property {string} chatId
 */

/**
 * The options that only the handler for TanStack AI has.
 * @typedef {object} TanStackOptions
 * @property {(context: GenerateContext) => AsyncIterable<StreamChunk> | Promise<AsyncIterable<StreamChunk>>} generate
 *   Calls the model, and returns a stream such as `chat({ ...params, adapter })`.
 * @property {(context: SendContext) => Response | void | Promise<Response | void>} [beforeSend] Checks a page's request
 *   before anything is created, stopped or stored. A returned `Response` refuses the request, and goes to the page.
 * @property {(context: FinishContext) => unknown} [onFinish] Is called once, after an answer has ended in the store. It
 *   is not called if the process crashes or the chat is deleted. `onError` receives its exception.
 * @property {boolean} [requireFinishReason] Whether a run that ends without `RUN_FINISHED` fails the answer, unless
 *   `params.abortController` is aborted. The default is true. With false, such an answer counts as stopped.
 */

/**
 * The methods with which the backend's own code reads and changes a chat.
 * @typedef {object} MessageMethods
 * @property {(chatId: string, options: {tenant: string}) => Promise<UIMessage[]>} messages Returns the conversation,
 *   including the stored part of an answer in flight.
 * @property {(chatId: string, options: {tenant: string}) => Promise<UIMessage[]>} removedMessages Returns the messages and
 *   versions that a page or the backend has removed or replaced.
 * @property {(chatId: string, update: (messages: UIMessage[]) => UIMessage[], options: {tenant: string}) => Promise<void>}
 *   updateMessages Replaces the conversation atomically with the result of `update`, which is called again if the chat
 *   changes meanwhile. A change stops the answer in flight.
 */

/** @typedef {((request: Request) => Promise<Response>) & ChatMethods & MessageMethods} ChatHandler */

/**
 * Create the backend of `chatConnection`, for TanStack AI 1.x. Route all `GET`, `POST` and `DELETE` requests under
 * `/api/chat` to it.
 * @param {ChatOptions & TanStackOptions} options The default `prefix` is `sessions`.
 * @returns {ChatHandler}
 * @throws {TypeError} An option is invalid.
 */
export function createChatHandler(options) {
  const backend = new ChatBackend(options, "sessions");
  const { store, clientTools, fileOrigins } = backend;
  const { requireFinishReason = true } = options;
  const tails = new LiveTails(store);

  /**
   * Return a function that calls `beforeSend`. After a concurrent change, it calls it again only for unchecked messages.
   * @param {Omit<SendContext, "newMessages">} context
   * @param {ChatContext["meter"]} meter
   * @returns {(messages: Message[]) => Promise<void>}
   */
  function createCheck(context, meter) {
    /** @type {Map<string, Message> | undefined} */
    let checked;
    return async (messages) => {
      const unchecked = messages.filter((message) => !isSame(message, checked?.get(message.id)));
      if (checked && unchecked.length === 0) return;
      const newMessages = toUIMessages(copyJson(unchecked));
      await meter.pause();
      const refusal = toRefusal(await options.beforeSend?.({ ...context, newMessages }));
      if (refusal) throw new Refusal(refusal);
      checked ??= new Map();
      for (const message of unchecked) checked.set(message.id, message);
    };
  }

  /**
   * @param {ChatContext["chat"]} chat
   * @param {string} user
   * @param {string} responseId
   * @param {AbortSignal} shutdownSignal
   */
  async function finalize(chat, user, responseId, shutdownSignal) {
    const log = await readAfterEnd(backend, chat, responseId).catch(ignoreMissing);
    const answer = log?.transcript.findAnswer(responseId);
    if (!log || !answer) return;
    await log.undoFailedRegeneration();
    const compacting = compactChat(backend, chat, log, shutdownSignal).catch(ignoreMissing).catch(backend.onError);
    const messages = toUIMessages(copyJson(answer.messages));
    try {
      await options.onFinish?.({
        messages,
        responseId,
        status: answer.status,
        tenant: chat.tenant,
        user,
        chatId: chat.id,
      });
    } finally {
      await compacting;
    }
  }

  /** @param {ChatContext} context */
  async function send({ request, tenant, user, chat, meter }) {
    backend.requireOpen();
    meter.reserveAnswer();
    const body = await readJsonObject(request, meter, async () => {
      const { removed, messages, interrupts } = (await ChatLog.read(backend, chat)).transcript;
      return { messages: [...removed, ...messages], interrupts: [...interrupts.values()] };
    });
    const parsed = parseRequest(body);
    const log = await ChatLog.read(backend, chat);
    const check = createCheck({ tenant, user, chatId: chat.id, body, request }, meter);
    /** @type {RunAgentResumeItem[]} */
    let resume = [];
    async function plan() {
      await meter.takeTurn();
      const events = planRequest(log.transcript, parsed, clientTools, user, fileOrigins);
      resume = resolveResume(log.transcript, parsed.resume);
      await meter.pause();
      await check(findNewMessages(events));
      return events;
    }
    if (options.beforeSend) await plan();
    await log.createIfMissing();
    const runId = createId();
    const writer = new ResponseWriter(backend, chat, runId);
    const { history, previousResponseId, messages } = await writer.lease.renewDuring(async () => {
      const origin = { requestId: parsed.requestId, user };
      const previousResponseId = await log.startResponse(runId, origin, plan).catch(retryIfExpired);
      backend.runInBackground(log.updateTitle());
      const [history] = await Promise.all([
        log.historyBefore(runId, parsed.after),
        writer.prepare().catch(retryIfExpired),
      ]);
      await meter.takeTurn();
      const messages = toUIMessages(toPrompt(log.findStart(runId).messages));
      await meter.pause();
      return { history, previousResponseId, messages };
    });

    const shutdown = new AbortController();
    const writing = writer.write(shutdown.signal, async (signal) => {
      const abortController = new AbortController();
      signal.addEventListener("abort", () => abortController.abort());
      const continuation = resume.length > 0 ? { resume, parentRunId: previousResponseId } : {};
      const params = { messages, threadId: chat.id, runId, abortController, ...continuation };
      const events = await options.generate({ params, tenant, user, chatId: chat.id, body, request });
      return requireFinishReason ? failIfRunIsTruncated(events, abortController.signal) : events;
    });
    meter.startAnswer(writing);
    const finalizing = writing.catch(backend.onError).then(async () => {
      const isRegeneration = log.transcript.regenerated.length > 0;
      if (options.onFinish || writer.hasDiscardableEvents || log.needsCompaction || isRegeneration) {
        await finalize(chat, user, runId, shutdown.signal);
      }
    });
    backend.runInBackground(finalizing, shutdown);
    const reply = { ...history, ...log.describeAnswer(user), previousResponseId };
    return Response.json(reply, { status: 202, headers: NO_STORE });
  }

  /** @param {ChatContext} context */
  async function loadHistory({ chat, user, query }) {
    const log = await ChatLog.open(backend, chat);
    // Its writer may have crashed.
    if (!chat.isShared) await log.undoFailedRegeneration();
    const history = await log.history(query.get("after") ?? "");
    return respond(chat.isShared ? toVisitorHistory(history) : { ...history, ...log.describeAnswer(user) });
  }

  /** @param {ChatContext} context */
  async function stop({ chat, params }) {
    await endResponse(backend, chat, params.responseId, STOPPED);
    return respond();
  }

  /**
   * Serve a long poll for the events up to the tail. With `idle`, the page says that no response is in flight at its
   * offset, so the poll waits only for the next commit.
   * @param {ChatContext} context
   */
  async function serveEvents(context) {
    const { chat, query } = context;
    let offset = query.get("offset") ?? "";
    if (query.get("idle") !== "true") {
      return backend.poll(context, async (signal) => respondWithEvents(await tails.read(chat, offset, signal), chat));
    }
    return backend.pollIdle(context, chat.path, async (signal) => {
      const streamPage = await readEvents(store, chat, offset, signal);
      offset = streamPage.nextOffset;
      return streamPage.events.length > 0 ? respondWithEvents(streamPage, chat) : undefined;
    });
  }

  /** @type {MessageMethods} */
  const methods = {
    async messages(chatId, { tenant }) {
      const { transcript } = await ChatLog.read(backend, store.open(tenant, chatId));
      return toUIMessages(transcript.messages);
    },
    async removedMessages(chatId, { tenant }) {
      const { transcript } = await ChatLog.read(backend, store.open(tenant, chatId));
      return toUIMessages(transcript.removedMessages);
    },
    async updateMessages(chatId, update, { tenant }) {
      const log = await ChatLog.open(backend, store.open(tenant, chatId));
      const { transcript } = log;
      await log.update(createId(), () => planUpdate(transcript, update(toUIMessages(copyJson(transcript.messages)))));
      // The change is stored, so the call must not fail. `waitUntil` can throw outside a request.
      await log.updateTitle().catch(backend.onError);
    },
  };
  const handler = backend.createHandler({
    "GET /:id": loadHistory,
    "POST /:id": (context) => send(context).catch(returnRefusal),
    "GET /:id/events": (context) => serveEvents(context).catch(handleOffsetError),
    "POST /:id/stop/:responseId": stop,
  });
  return Object.assign(handler, methods);
}

/** The refusal of a request by `beforeSend`. */
class Refusal extends Error {
  /** @param {Response} response */
  constructor(response) {
    super("beforeSend has refused the request");
    this.response = response;
  }
}

/** @param {unknown} error */
function returnRefusal(error) {
  if (!(error instanceof Refusal)) throw error;
  return error.response;
}

/**
 * Return the HTTP response to a poll. After a replacement, a page loads the history instead, so it gets no other
 * events. The holder of a share ID thus cannot read removed messages.
 * @param {EventPage} streamPage
 * @param {ChatContext["chat"]} chat
 */
function respondWithEvents(streamPage, chat) {
  requireSupportedEvents(streamPage.events);
  let events = streamPage.events.filter((event) => customName(event) !== COMPACTED);
  if (chat.isShared) events = toVisitorEvents(events);
  const isReplaced = events.some((event) => customName(event) === MESSAGES_REPLACED);
  const httpResponse = respond(isReplaced ? RELOAD_EVENTS : events);
  httpResponse.headers.set("Stream-Next-Offset", streamPage.nextOffset);
  httpResponse.headers.set("Access-Control-Expose-Headers", "Stream-Next-Offset");
  return httpResponse;
}

/** @param {Message[]} messages */
function toUIMessages(messages) {
  return /** @type {UIMessage[]} */ (messages);
}

/**
 * @param {unknown} error
 * @returns {never}
 */
function retryIfExpired(error) {
  if (!(error instanceof ClusterError && error.code === "lease_expired")) throw error;
  throw new RequestError("The chat storage was unavailable for too long. Try again.", 503);
}

/**
 * Respond to a poll whose offset cannot be read. If the chat was compacted or created again, the page loads its history.
 * @param {unknown} error
 */
function handleOffsetError(error) {
  if (error instanceof ClusterError && error.code === "offset_gone") return respond(RELOAD_EVENTS);
  if (!(error instanceof ClusterError && [400, 414, 431].includes(error.status))) throw error;
  throw new RequestError('"offset" must be the offset of the history, or the Stream-Next-Offset of the previous poll');
}
