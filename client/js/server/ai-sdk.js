// A chat backend for Vercel's AI SDK, as specified in docs/reference/ai-sdk.md.
// SPDX-License-Identifier: Apache-2.0
import { ChangeChecker } from "./ai-sdk/changes.js";
import { compactResponse } from "./ai-sdk/compaction.js";
import { isPendingTool } from "./ai-sdk/interruptions.js";
import { ChatLog } from "./ai-sdk/log.js";
import { ERROR_CHUNK, replayChunks } from "./ai-sdk/messages.js";
import { ResponseMeter } from "./ai-sdk/progress.js";
import { applyRequest, applyUpdate, findNewMessages, parseRequest, toPrompt } from "./ai-sdk/requests.js";
import { followResponse, readToEnd, replayResponse, stopResponse, writeResponse } from "./ai-sdk/responses.js";
import { toVisitorHistory } from "./ai-sdk/visitors.js";
import { ChatBackend } from "./chats/backend.js";
import { ignoreMissing, RequestError, toRefusal } from "./chats/errors.js";
import { copyJson, readJsonObject, respond } from "./chats/json.js";
import { childPath, createId } from "./chats/store.js";
import { keepAlive } from "./keep-alive.js";
import { encodePath } from "./paths.js";

/** @import { UIMessage, UIMessageChunk } from "ai" */
/** @import { Chunk, Message } from "./ai-sdk/messages.js" */
/** @import { ChatContext, UserContext } from "./chats/backend.js" */
/** @import { Chat } from "./chats/store.js" */
/** @import { LeaseKeeper } from "./lease-keeper.js" */

/** @typedef {import("./chats/backend.js").ChatOptions} ChatOptions */
/** @typedef {import("./chats/user-limits.js").ChatLimits} ChatLimits */
/** @typedef {import("./chats/backend.js").Login} Login */
/** @typedef {import("./chats/backend.js").ChatMethods} ChatMethods */
/** @typedef {import("../chat-list.js").ChatSummary} ChatSummary */

/**
 * What `generate` receives.
 * @typedef {object} GenerateContext
 * @property {UIMessage[]} messages The stored conversation, for `convertToModelMessages`.
 * @property {AbortSignal} signal Pass it to the model call as `abortSignal`, so that a stop cancels the call. A
 *   disconnect of the page does not abort it.
 * @property {string} tenant The owner of the chat.
 * @property {string} user The user who has sent the request.
 * @property {string} chatId
 * @property {Record<string, any>} body The request's JSON, with any fields that the page has added. Do not trust it.
 * @property {Request} request The request, whose body has been read.
 */

/**
 * What `beforeSend` receives.
 * @typedef {object} BeforeSendContext
 * @property {UIMessage[]} newMessages The user messages that are new or changed. A regeneration has none.
 * @property {string} tenant The owner of the chat.
 * @property {string} user The user who has sent the request.
 * @property {string} chatId
 * @property {Record<string, unknown>} body The request's JSON. Do not trust it.
 * @property {Request} request The request, whose body has been read.
 */

/**
 * What `onFinish` receives.
 * @typedef {object} FinishContext
 * @property {UIMessage} message The stored assistant message. After a continuation, it includes the earlier parts.
 * @property {string} responseId
 * @property {"finished" | "stopped" | "failed"} status
 * @property {string} tenant The owner of the chat.
 * @property {string} user The user who has sent the request.
 * @property {string} chatId
 */

/** @typedef {AsyncIterable<UIMessageChunk> | ReadableStream<UIMessageChunk>} UIMessageChunks */

/**
 * The options that only the handler for the AI SDK has.
 * @typedef {object} AiSdkOptions
 * @property {(context: GenerateContext) => UIMessageChunks | Promise<UIMessageChunks>} generate Calls the model, and
 *   returns a stream such as `streamText(...).toUIMessageStream()`.
 * @property {(context: BeforeSendContext) => Response | void | Promise<Response | void>} [beforeSend] Checks each valid
 *   request before anything is stored or stopped. To refuse the request, return the response for the page.
 * @property {(context: FinishContext) => unknown} [onFinish] Receives the stored message when an answer has ended. It
 *   is not called if this process crashes or the chat is deleted first. `onError` receives its exception.
 * @property {string | URL} [readUrl] The stream root at which pages with `directFetch` read answers from the cluster.
 */

/**
 * The methods with which the backend's own code reads and changes a chat.
 * @typedef {object} MessageMethods
 * @property {(chatId: string, options: {tenant: string}) => Promise<UIMessage[]>} messages Returns the conversation,
 *   including the stored part of an answer in flight.
 * @property {(chatId: string, options: {tenant: string}) => Promise<UIMessage[]>} removedMessages Returns the messages
 *   and versions that a page or the backend has removed or replaced.
 * @property {(chatId: string, update: (messages: UIMessage[]) => UIMessage[], options: {tenant: string}) =>
 *   Promise<void>} updateMessages Replaces the conversation atomically with the result of `update`, which is called
 *   again if the chat changes meanwhile. A change stops the answer in flight.
 */

/** @typedef {((request: Request) => Promise<Response>) & ChatMethods & MessageMethods} ChatHandler */

/**
 * Create the backend of the AI SDK's `useChat`, versions 6 and 7. Route all `GET`, `POST` and `DELETE` requests under
 * `/api/chat` to it.
 * @param {ChatOptions & AiSdkOptions} options The default `prefix` is `chats`.
 * @returns {ChatHandler}
 * @throws {TypeError} An option is invalid.
 */
export function createChatHandler(options) {
  const backend = new ChatBackend(options, "chats");
  const { store, clientTools, leaseSeconds } = backend;
  const { cluster, generate, beforeSend, onFinish, readUrl } = options;
  const changeChecker = new ChangeChecker(store);

  /** @param {UserContext} context */
  async function send({ request, tenant, user, meter }) {
    backend.requireOpen();
    meter.reserveAnswer();
    const body = await readJsonObject(request, meter, async ({ id }) => {
      const { transcript } = await ChatLog.read(store, { ...store.open(tenant, id), meter });
      return { messages: transcript.allVersions };
    });
    const chat = { ...store.open(tenant, body.id), meter };
    const parsed = parseRequest(body);
    const log = await ChatLog.read(store, chat);
    /** @param {string} responseId */
    async function apply(responseId) {
      log.requireAvailable(user);
      await meter.takeTurn();
      return applyRequest(log.transcript, parsed, responseId, clientTools, user);
    }
    if (beforeSend) {
      const conversation = await apply(createId());
      const newMessages = toUIMessages(findNewMessages(log.transcript, conversation));
      const refusal = toRefusal(await beforeSend({ newMessages, tenant, user, chatId: chat.id, body, request }));
      if (refusal) return refusal;
    }
    /** @type {Message[]} */
    let prompt = [];
    /** @param {string} responseId */
    async function change(responseId) {
      const conversation = await apply(responseId);
      prompt = toPrompt(conversation);
      return conversation;
    }
    const { messages: stored, lease } = await log.commit(change, { user }, { leaseSeconds });
    const answer = stored[stored.length - 1];
    const path = childPath(chat, answer.metadata.responseId);
    const context = { messages: toUIMessages(prompt), tenant, user, chatId: chat.id, body, request };
    const responseMeter = new ResponseMeter();
    const resources = { lease: /** @type {LeaseKeeper} */ (lease), meter, responseMeter };
    const writing = writeResponse(cluster, path, resources, (signal) => generate({ ...context, signal }));
    meter.startAnswer(writing);
    const finishing = writing.catch(backend.onError).then(() => finish(chat, user, answer, responseMeter));
    backend.runInBackground(finishing, () => stopResponse(cluster, path));
    backend.runInBackground(log.tidy());
    // Until the response ends, neither its writer nor a page uses the log.
    const retained = log.transcript.retainedIds.map((id) => childPath(chat, id));
    backend.runInBackground(keepAlive(cluster, chat.path, writing, retained));
    return follow(chat, answer, []);
  }

  /**
   * Compact a response, and pass it to the application. Only the store knows which chunks have preceded a stop.
   * @param {Chat} chat
   * @param {string} user
   * @param {Message} answer The message that the response extends.
   * @param {ResponseMeter} meter
   */
  async function finish(chat, user, answer, meter) {
    if (!onFinish && !meter.hasProgress) return;
    const builder = await readToEnd(store, chat, answer).catch(ignoreMissing);
    if (!builder) return;
    await compactResponse(store, chat, builder).catch(backend.onError);
    const stored = await builder.build();
    const { responseId, responseStatus: status } = stored.metadata;
    const [message] = toUIMessages([stored]);
    await onFinish?.({ message, responseId, status, tenant: chat.tenant, user, chatId: chat.id });
  }

  /**
   * Respond with the response that extends a message, or with its URL if the page can read all that it needs there.
   * @param {Chat} chat
   * @param {Message} message
   * @param {Chunk[]} replay
   */
  function follow(chat, message, replay) {
    const path = childPath(chat, message.metadata.responseId);
    // The holder of a share ID has no token for the owner's streams.
    if (readUrl && replay.length === 0 && !chat.isShared) {
      return respond({ streamUrl: `${String(readUrl).replace(/\/$/, "")}/${encodePath(path)}` });
    }
    return followResponse(backend, chat, message, replay);
  }

  /** @param {ChatContext} context */
  async function loadHistory({ chat, query, user }) {
    const { transcript, isStreaming, terminal } = await ChatLog.read(store, chat);
    const changes = transcript.changesAfter(query.get("after") ?? "");
    if (chat.isShared) return respond(toVisitorHistory(changes));
    const messages = changes.messages.map((message) => {
      if (!isStreaming || message !== transcript.result) return message;
      // With an unfinished tool call, the page would add the replay to the message.
      return { ...message, parts: message.parts.filter((part) => !isPendingTool(part)) };
    });
    const { lastAnswer } = transcript;
    const isOwnResponse = !lastAnswer || transcript.belongsTo(lastAnswer, user);
    return respond({ ...changes, messages, isOwnResponse, errorText: terminal?.errorText });
  }

  /**
   * Replay the newest assistant message, even if it has finished, because the request does not say what the page has.
   * @param {ChatContext} context
   */
  async function resume({ chat }) {
    const { transcript, isStreaming, terminal } = await ChatLog.read(store, chat);
    const last = transcript.messages.at(-1);
    if (last?.role !== "assistant") return respond();
    const initial = transcript.extendedMessage;
    if (!initial || !isStreaming) {
      // After a backend update, only the status of the message is known.
      const end = terminal ?? (last.metadata?.responseStatus === "failed" ? ERROR_CHUNK : { type: "finish" });
      return replayResponse(chat, [...(await replayChunks(last)), end]);
    }
    return follow(chat, initial, initial.parts.length > 0 ? await replayChunks(initial) : []);
  }

  /** @param {ChatContext} context */
  async function stop({ chat, query }) {
    const responseId = query.get("response_id") ?? "";
    if (!/^[0-9a-f]{32}$/.test(responseId)) {
      throw new RequestError("response_id must be the metadata.responseId of an assistant message");
    }
    await stopResponse(cluster, childPath(chat, responseId));
    return respond();
  }

  /**
   * Respond with the ID of the newest response or update once it differs from `after`. A missing chat has an empty ID.
   * @param {ChatContext} context
   */
  function serveChanges(context) {
    const { chat, query } = context;
    const after = query.get("after") ?? "";
    /** @param {AbortSignal} signal */
    async function check(signal) {
      const responseId = await changeChecker.readNewestId(chat, signal);
      return responseId === after ? undefined : respond({ responseId });
    }
    return backend.pollIdle(context, chat.path, check, { responseId: after });
  }

  /** @type {MessageMethods} */
  const methods = {
    async messages(chatId, { tenant }) {
      const { transcript } = await ChatLog.read(store, store.open(tenant, chatId));
      return toUIMessages(transcript.messages);
    },
    async removedMessages(chatId, { tenant }) {
      const { transcript } = await ChatLog.read(store, store.open(tenant, chatId));
      return toUIMessages(transcript.removedMessages);
    },
    async updateMessages(chatId, update, { tenant }) {
      const log = await ChatLog.read(store, store.open(tenant, chatId));
      const { transcript } = log;
      await log.commit((id) => applyUpdate(transcript, update(toUIMessages(copyJson(transcript.messages))), id));
      // The change is stored, so the call must not fail.
      await log.tidy().catch(backend.onError);
    },
  };
  const handler = backend.createHandler({
    "POST /": send,
    "GET /:id": loadHistory,
    "GET /:id/stream": resume,
    "POST /:id/stop": stop,
    "GET /:id/changes": serveChanges,
  });
  return Object.assign(handler, methods);
}

/** @param {Message[]} messages */
function toUIMessages(messages) {
  return /** @type {UIMessage[]} */ (messages);
}
