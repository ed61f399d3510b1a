// A chat backend for Vercel's AI SDK, as specified in docs/reference/ai-sdk.md.
// SPDX-License-Identifier: Apache-2.0
import { AttemptLimiter } from "./ai-sdk/attempt-limiter.js";
import { ChangeChecker } from "./ai-sdk/changes.js";
import { compactResponse } from "./ai-sdk/compaction.js";
import { findAnswerState, MAX_DIRECT_ATTEMPTS, stopFailedAnswer } from "./ai-sdk/completion.js";
import { isPendingTool } from "./ai-sdk/interruptions.js";
import { ChatLog } from "./ai-sdk/log.js";
import { ERROR_CHUNK, replayChunks } from "./ai-sdk/messages.js";
import { ResponseMeter } from "./ai-sdk/progress.js";
import { AnswerRecovery } from "./ai-sdk/recovery.js";
import {
  appendQuestion,
  applyAttempt,
  applyRequest,
  applyUpdate,
  findNewMessages,
  parseRequest,
  toPrompt,
} from "./ai-sdk/requests.js";
import { followResponse, readToEnd, replayResponse, stopResponse, writeResponse } from "./ai-sdk/responses.js";
import { isEmptyFailure } from "./ai-sdk/transcript.js";
import { toVisitorHistory } from "./ai-sdk/visitors.js";
import { ChatBackend } from "./chats/backend.js";
import { ignoreMissing, ignoreUnwritable, isMissing, RequestError, toRefusal } from "./chats/errors.js";
import { copyJson, readJsonObject, respond } from "./chats/json.js";
import { hasOutput } from "./chats/regeneration.js";
import { childPath, createId } from "./chats/store.js";
import { ClusterError } from "./cluster.js";
import { keepAlive } from "./keep-alive.js";
import { encodePath } from "./paths.js";

export { ChatBusyError } from "./chats/members.js";

/** @import { UIMessage, UIMessageChunk } from "ai" */
/** @import { AnswerStatus } from "./ai-sdk/completion.js" */
/** @import { Chunk, Message } from "./ai-sdk/messages.js" */
/** @import { JobStatus } from "./ai-sdk/recovery.js" */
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
 * @property {string} user The user who has sent the request, or on whose behalf the backend answers.
 * @property {string} chatId
 * @property {string} questionId The ID of the last stored user message, for `completeAnswer`.
 * @property {Record<string, any>} body The request's JSON, with any fields that the page has added. Do not trust it.
 * @property {Request} [request] The request, whose body has been read. If `recover` or `completeAnswer` has started
 *   the response, there is none, and `body` is empty.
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
 *   request before anything is stored or stopped. To refuse the request, return the HTTP response for the page.
 * @property {(context: FinishContext) => unknown} [onFinish] Receives the stored message when an answer has ended. It
 *   is not called if this process crashes or the chat is deleted first. `onError` receives its exception.
 * @property {string | URL} [readUrl] The stream root at which pages with `directFetch` read answers from the cluster.
 * @property {boolean} [requireFinishReason] Whether a model stream that ends without a finish reason fails the answer.
 *   The default is true. Set it to false only if your server never sends one: a truncated answer then looks complete.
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
 * @property {(chatId: string, text: string, options: {tenant: string, user: string, messageId?: string}) =>
 *   Promise<string>} addQuestion Stores a user's question without answering it, and returns its ID. Call it before you
 *   queue a job for `completeAnswer`. It stops the same user's answer in flight, and throws a `ChatBusyError` during
 *   another member's. A repeated call with the same `messageId` and text changes nothing.
 * @property {(chatId: string, questionId: string, options: {tenant: string, user: string, signal?: AbortSignal}) =>
 *   Promise<Completion>} completeAnswer Brings the answer to a stored question to its end: it starts an answer that has
 *   never existed, waits for one that is running, and continues one that has failed. It throws if the response fails,
 *   and is safe to repeat in any process. All calls together start at most three responses for each answer. `signal`
 *   ends the call, but does not stop the answer.
 */

/**
 * The result of `completeAnswer`. No status is a reason to retry.
 * @typedef {object} Completion
 * @property {"finished" | "stopped" | "missing" | "removed" | "superseded" | "foreign" | "exhausted"} status `finished`
 *   if the answer is complete, or waits for an approval or a client tool. `stopped` if someone has stopped it. `missing`
 *   if the chat was deleted or has never had the question. `removed` if the question or its answer was removed.
 *   `superseded` if another turn follows. `foreign` if the answer belongs to another user. `exhausted` if it has failed
 *   and has no attempt left.
 * @property {UIMessage} [message] The stored answer, if the status is `finished` or `stopped`.
 */

/**
 * An answer to recover. `onExhausted` receives it.
 * @typedef {object} AnswerJob
 * @property {string} chatId
 * @property {string} questionId
 * @property {string} tenant The owner of the chat.
 * @property {string} user The user on whose behalf the answer runs.
 */

/**
 * The options of `recover`.
 * @typedef {object} RecoveryOptions
 * @property {number} [maxAttempts] The number of responses that the workers may start for one answer. Progress does not
 *   reset the count. The default is 5, because one rolling deployment can use several attempts.
 * @property {number} [retryDelaySeconds] The interval at which the worker checks an attempt, and starts the next one if
 *   it has failed. It is from 1 to 3,600. The default is 20.
 * @property {(job: AnswerJob) => unknown} [onExhausted] Receives an answer that has failed and has no attempt left. It
 *   may run more than once for an answer. By default, `onError` receives an error.
 */

/**
 * The methods with which answers survive their process. They need a long-lived process, so they work neither in a
 * serverless function nor in a Next.js route module.
 * @typedef {object} RecoveryMethods
 * @property {(options?: RecoveryOptions) => Promise<void>} recover Starts a worker that continues the answers that a
 *   deployment, a crash or an error interrupts. Call it once in every process; `close` stops the worker. All handlers
 *   with the same `prefix` continue each other's answers, so each agent, application and environment needs its own
 *   prefix. It throws if an option is invalid, or if the token lacks a scope on `answer-jobs/` or `wakes/`. Later
 *   errors and outages go to `onError`, and the worker starts again.
 * @property {(chatId: string, text: string, options: {tenant: string, user: string, messageId?: string}) =>
 *   Promise<string>} ask Stores a question like `addQuestion`, lets the worker answer it, and returns the question's ID
 *   without waiting for the answer. It throws unless `recover` has been called. After an error of the cluster, the
 *   question may still be stored and answered. While the worker runs `maxAnswers` attempts for the user, the question
 *   waits for its answer.
 */

/** @typedef {((request: Request) => Promise<Response>) & ChatMethods & MessageMethods & RecoveryMethods} ChatHandler */

/** The signal that ends a commit because the answer must not get another response. */
class NotStartableError extends Error {
  /** @param {AnswerStatus} state */
  constructor(state) {
    super(state);
    this.state = state;
  }
}

/**
 * Create the backend of the AI SDK's `useChat`, versions 6 and 7. Route all `GET`, `POST` and `DELETE` requests under
 * `/api/chat` to it.
 * @param {ChatOptions & AiSdkOptions} options The default `prefix` is `chats`.
 * @returns {ChatHandler}
 * @throws {TypeError} An option is invalid.
 */
export function createChatHandler(options) {
  const backend = new ChatBackend(options, "chats");
  const { store, clientTools, fileOrigins, leaseSeconds } = backend;
  const { cluster, generate, beforeSend, onFinish, readUrl, requireFinishReason } = options;
  const changeChecker = new ChangeChecker(store);
  const attemptLimiter = new AttemptLimiter(backend.maxAnswers);
  /** @type {AnswerRecovery | undefined} */
  let recovery;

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
      const conversation = applyRequest(log.transcript, parsed, responseId, clientTools, user, fileOrigins);
      await meter.pause();
      return conversation;
    }
    if (beforeSend) {
      const conversation = await apply(createId());
      const newMessages = toUIMessages(findNewMessages(log.transcript, conversation));
      await meter.pause();
      const refusal = toRefusal(await beforeSend({ newMessages, tenant, user, chatId: chat.id, body, request }));
      if (refusal) return refusal;
    }
    const { answer, ending } = await startResponse(chat, log, apply, { user, body, request });
    backend.runInBackground(ending);
    return follow(chat, answer, []);
  }

  /**
   * Store a request, and write its response in the background.
   * @param {Chat} chat
   * @param {ChatLog} log
   * @param {(responseId: string) => Promise<Message[]>} change As for `ChatLog.commit`.
   * @param {Pick<GenerateContext, "user" | "body" | "request">} origin
   * @returns {Promise<{answer: Message, writing: Promise<void>, ending: Promise<unknown>}>} The message that the
   *   response extends, the end of the response, and the end of the background work, which includes `onFinish`.
   */
  async function startResponse(chat, log, change, origin) {
    const { tenant, meter } = chat;
    const { user } = origin;
    /** @type {Message[]} */
    let prompt = [];
    let mayRegenerate = false;
    /** @param {string} responseId */
    async function plan(responseId) {
      const conversation = await change(responseId);
      prompt = toPrompt(conversation);
      // A new question is no regeneration, and neither is the continuation of an answer with output.
      const isNewQuestion = !log.transcript.find(conversation.at(-2)?.id ?? "");
      mayRegenerate = !isNewQuestion && !hasOutput(conversation.slice(-1), "text");
      await meter?.pause();
      return conversation;
    }
    const author = origin.request ? { user } : { user, isAttempt: true };
    const { messages: stored, lease } = await log.commit(plan, author, { leaseSeconds });
    const answer = stored[stored.length - 1];
    const path = childPath(chat, answer.metadata.responseId);
    const questionId = stored.filter(({ role }) => role === "user").at(-1)?.id ?? "";
    const context = { ...origin, messages: toUIMessages(prompt), tenant, chatId: chat.id, questionId };
    const responseMeter = new ResponseMeter();
    const shutdown = new AbortController();
    const resources = {
      lease: /** @type {LeaseKeeper} */ (lease),
      meter,
      responseMeter,
      shutdownSignal: shutdown.signal,
    };
    /** @param {Promise<void>} [creatingJob] */
    function write(creatingJob) {
      /** @param {AbortSignal} signal */
      async function callModel(signal) {
        await creatingJob;
        signal.throwIfAborted();
        return generate({ ...context, signal });
      }
      return writeResponse(backend, path, resources, callModel, { requireFinishReason });
    }
    const job = { chatId: chat.id, questionId, tenant, user };
    const writing = recovery && origin.request ? recovery.holdDuring(job, write) : write();
    meter?.startAnswer(writing);
    const undoesFailure = mayRegenerate && !recovery && origin.request !== undefined;
    const finishing = writing
      .catch(backend.onError)
      .then(() => finish(chat, user, answer, responseMeter, undoesFailure));
    const retained = log.transcript.retainedIds.map((id) => childPath(chat, id));
    const ending = Promise.all([
      backend.track(finishing, shutdown),
      backend.track(log.tidy()),
      // Until the response ends, neither its writer nor a page uses the log.
      backend.track(keepAlive(cluster, chat.path, writing, retained)),
    ]);
    return { answer, writing, ending };
  }

  /**
   * Start a response without a request.
   * @param {Chat} chat
   * @param {ChatLog} log
   * @param {{questionId: string, user: string, maxAttempts: number, signal?: AbortSignal}} attempt
   * @throws {NotStartableError} The answer must not get another response.
   */
  function startAttempt(chat, log, { questionId, user, maxAttempts, signal }) {
    /** @param {string} responseId */
    async function change(responseId) {
      const state = findAnswerState(log.transcript, questionId, user, maxAttempts);
      if (state !== "startable") throw new NotStartableError(state);
      signal?.throwIfAborted();
      backend.requireOpen();
      return applyAttempt(log.transcript, questionId, responseId, user);
    }
    const starting = startResponse(chat, log, change, { user, body: {} });
    // A shutdown must also wait for a call that is about to start a response. The caller receives its error.
    backend.track(starting.catch(() => {}));
    return starting;
  }

  /**
   * Act like `completeAnswer` within the user's limit, but return as soon as the answer is running.
   * @param {AnswerJob} job
   * @param {number} maxAttempts
   * @param {AbortSignal} signal
   * @returns {Promise<JobStatus>}
   */
  async function recoverAnswer({ chatId, questionId, tenant, user }, maxAttempts, signal) {
    const chat = store.open(tenant, chatId);
    const log = await ChatLog.read(store, chat);
    const state = findAnswerState(log.transcript, questionId, user, maxAttempts);
    if (state === "exhausted") await log.undoFailedRegeneration(backend.onError);
    if (state !== "startable") return state;
    if (!attemptLimiter.tryAcquire(tenant, user)) return "postponed";
    const release = () => attemptLimiter.release(tenant, user);
    try {
      const { writing } = await startAttempt(chat, log, { questionId, user, maxAttempts, signal });
      writing.then(release, release);
      return "streaming";
    } catch (error) {
      release();
      if (!(error instanceof NotStartableError)) throw error;
      return error.state;
    }
  }

  /**
   * @param {Chat} chat
   * @param {string} questionId
   * @param {string} user
   * @param {AbortSignal} [signal]
   * @returns {Promise<Completion>}
   */
  async function completeAnswer(chat, questionId, user, signal) {
    const log = await ChatLog.read(store, chat);
    const { transcript } = log;
    const attempt = { questionId, user, maxAttempts: MAX_DIRECT_ATTEMPTS, signal };
    try {
      const { answer, ending } = await startAttempt(chat, log, attempt);
      return await waitForAnswer(chat, answer, signal, ending);
    } catch (error) {
      if (!(error instanceof NotStartableError)) throw error;
      const { state } = error;
      if (state === "streaming")
        return waitForAnswer(chat, /** @type {Message} */ (transcript.extendedMessage), signal);
      if (state === "exhausted") await log.undoFailedRegeneration(backend.onError);
      if (state !== "finished" && state !== "stopped") return { status: state };
      return { status: state, message: toUIMessages(transcript.messages).at(-1) };
    }
  }

  /**
   * Wait for the end of a response, and throw if it fails.
   * @param {Chat} chat
   * @param {Message} answer The message that the response extends.
   * @param {AbortSignal} [signal]
   * @param {Promise<unknown>} [ending] The background work, if the caller has started the response.
   * @returns {Promise<Completion>}
   */
  async function waitForAnswer(chat, answer, signal, ending) {
    const builder = await readToEnd(store, chat, answer, signal);
    await ending;
    if (builder.terminal?.type === "error") throw new Error(`the response failed: ${builder.terminal.errorText}`);
    const stored = await builder.build();
    const [message] = toUIMessages([stored]);
    return { status: stored.metadata.responseStatus, message };
  }

  /**
   * Compact a response, and pass it to the application. Only the store knows which chunks have preceded a stop.
   * @param {Chat} chat
   * @param {string} user
   * @param {Message} answer The message that the response extends.
   * @param {ResponseMeter} meter
   * @param {boolean} undoesFailure Whether the response may be a regeneration that no backend will continue.
   */
  async function finish(chat, user, answer, meter, undoesFailure) {
    if (!onFinish && !meter.hasProgress && !undoesFailure) return;
    const builder = await readToEnd(store, chat, answer).catch(ignoreMissing);
    if (!builder) return;
    await compactResponse(store, chat, builder).catch(backend.onError);
    const stored = await builder.build();
    const { responseId, responseStatus: status } = stored.metadata;
    if (undoesFailure && isEmptyFailure(stored)) await undoResponse(chat, responseId).catch(backend.onError);
    const [message] = toUIMessages([stored]);
    await onFinish?.({ message, responseId, status, tenant: chat.tenant, user, chatId: chat.id });
  }

  /**
   * Undo a failed regeneration, unless it has a later response. If this fails, the next load of the history does it.
   * @param {Chat} chat
   * @param {string} responseId
   */
  async function undoResponse(chat, responseId) {
    const log = await ChatLog.read(store, chat);
    if (log.transcript.newestId === responseId) await log.undoFailedRegeneration(backend.onError);
  }

  /**
   * Send the response that extends a message, or its URL if the page can read all that it needs there.
   * @param {Chat} chat
   * @param {Message} message
   * @param {Chunk[]} replay
   * @param {() => Promise<boolean>} [hasAccess] As for `followResponse`.
   */
  function follow(chat, message, replay, hasAccess) {
    const path = childPath(chat, message.metadata.responseId);
    // The holder of a share ID has no token for the owner's streams.
    if (readUrl && replay.length === 0 && !chat.isShared) {
      return respond({ streamUrl: `${String(readUrl).replace(/\/$/, "")}/${encodePath(path)}` });
    }
    return followResponse(backend, chat, message, replay, hasAccess);
  }

  /** @param {ChatContext} context */
  async function loadHistory({ chat, query, user }) {
    const log = await ChatLog.read(store, chat);
    // The writer may have crashed, or may not have got that far yet. After an attempt, its caller decides.
    const isRequested = log.transcript.newestId === log.transcript.requestedResponseId;
    if (!recovery && isRequested && !chat.isShared) {
      // A chat must stay readable while the cluster rejects writes.
      await log.undoFailedRegeneration(backend.onError).catch(backend.onError);
    }
    const { transcript, isStreaming, terminal } = log;
    const changes = transcript.changesAfter(query.get("after") ?? "");
    if (chat.isShared) return respond(toVisitorHistory(changes));
    const messages = changes.messages.map((message) => {
      if (!isStreaming || message !== transcript.result) return message;
      // With an unfinished tool call, the page would add the replay to the message.
      return { ...message, parts: message.parts.filter((part) => !isPendingTool(part)) };
    });
    const { lastAnswer, requestedResponseId } = transcript;
    const isOwnResponse = !lastAnswer || transcript.belongsTo(lastAnswer, user);
    return respond({ ...changes, messages, isOwnResponse, requestedResponseId, errorText: terminal?.errorText });
  }

  /**
   * Replay the newest assistant message, even if it has finished, because the request does not say what the page has.
   * @param {ChatContext} context
   */
  async function resume(context) {
    const { chat, user } = context;
    const { transcript, isStreaming, terminal } = await ChatLog.read(store, chat);
    const last = transcript.messages.at(-1);
    if (last?.role !== "assistant") return respond();
    const initial = transcript.extendedMessage;
    if (!initial || !isStreaming) {
      // After a backend update, only the status of the message is known.
      const end = terminal ?? (last.metadata?.responseStatus === "failed" ? ERROR_CHUNK : { type: "finish" });
      return replayResponse(chat, [...(await replayChunks(last)), end]);
    }
    const replay = initial.parts.length > 0 ? await replayChunks(initial) : [];
    // A visitor has no login. Their stream ends with the share.
    if (chat.isShared || transcript.belongsTo(initial, user)) return follow(chat, initial, replay);
    return follow(chat, initial, replay, () => backend.hasSameLogin(context));
  }

  /** @param {ChatContext} context */
  async function stop({ chat, query }) {
    const responseId = query.get("response_id") ?? "";
    if (!/^[0-9a-f]{32}$/.test(responseId)) {
      throw new RequestError("response_id must be the metadata.responseId of an assistant message");
    }
    const isStopped = await stopResponse(cluster, childPath(chat, responseId));
    if (!isStopped) await preventAttempts(chat, responseId);
    return respond();
  }

  /**
   * Store the stop of a response that has failed. A chat that is full or deleted cannot get an attempt either.
   * @param {Chat} chat
   * @param {string} responseId
   */
  async function preventAttempts(chat, responseId) {
    try {
      const log = await ChatLog.read(store, chat);
      if (log.transcript.lastAnswer?.metadata.responseStatus !== "failed") return;
      await log.commit(() => stopFailedAnswer(log.transcript, responseId));
      // This wakes the idle pages. The stop is stored, so the request must not fail.
      await log.tidy().catch(backend.onError);
      if (log.transcript.lastAnswer?.metadata.responseId === responseId)
        await log.undoFailedRegeneration(backend.onError);
    } catch (error) {
      ignoreUnwritable(error);
    }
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

  /** @type {MessageMethods & RecoveryMethods} */
  const methods = {
    async recover(recoveryOptions = {}) {
      if (recovery || backend.closeSignal.aborted) {
        throw new Error("cannot start recovery: it is already on, or the chat handler is closed");
      }
      recovery = new AnswerRecovery(backend, recoverAnswer, recoveryOptions);
      try {
        await recovery.start();
      } catch (error) {
        recovery = undefined;
        throw error;
      }
    },
    async ask(chatId, text, { tenant, user, messageId }) {
      if (!recovery) throw new Error("ask needs recovery; call `await handler.recover()` first");
      // A job with invalid IDs would fail in every delivery.
      validateUser(user);
      const chat = store.open(tenant, chatId);
      const questionId = messageId || createId();
      const job = { chatId: chat.id, questionId, tenant, user };
      await recovery.queueAfter(job, () => methods.addQuestion(chatId, text, { tenant, user, messageId: questionId }));
      return questionId;
    },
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
    async addQuestion(chatId, text, { tenant, user, messageId }) {
      validateUser(user);
      const question = { id: messageId || createId(), role: "user", parts: [{ type: "text", text }] };
      const log = await ChatLog.read(store, store.open(tenant, chatId));
      function change() {
        if (log.transcript.hasStored(question)) return log.transcript.messages;
        log.requireAvailable(user);
        return appendQuestion(log.transcript, question);
      }
      await log.commit(change, { user });
      await log.tidy().catch(backend.onError);
      return question.id;
    },
    async completeAnswer(chatId, questionId, { tenant, user, signal }) {
      validateUser(user);
      const chat = store.open(tenant, chatId);
      try {
        return await completeAnswer(chat, questionId, user, signal);
      } catch (error) {
        const isGone = isMissing(error) || (error instanceof ClusterError && error.code === "offset_gone");
        if (!isGone) throw error;
        // The stream of an old response is deleted even though its chat remains.
        const { transcript } = await ChatLog.read(store, chat);
        if (transcript.find(questionId)) throw error;
        return { status: "missing" };
      }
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

/** @param {unknown} user */
function validateUser(user) {
  if (typeof user !== "string" || user === "") throw new TypeError(`the user must be a non-empty string, got ${user}`);
}

/** @param {Message[]} messages */
function toUIMessages(messages) {
  return /** @type {UIMessage[]} */ (messages);
}
