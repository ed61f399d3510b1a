// The state machine that keeps a `Chat` equal to the stored chat.
//
// One loop makes all requests, one at a time. A load therefore never races with the page's own request, and a tab holds
// only one of the six connections that a browser opens to a host over HTTP/1.1.
import { sleep, throwIfAborted } from "../connection/abort.js";
import { isPageCached, watchPageCache } from "../connection/page-cache.js";
import { ConnectionStatus } from "./connection-status.js";
import { Conversation, isFinal, isPendingCall, isSameConversation, isStreaming, metadataOf } from "./conversation.js";
import { Delivery } from "./delivery.js";
import { createFailure } from "./failure.js";
import { HiddenQuestions } from "./hidden-questions.js";
import { PendingStop } from "./pending-stop.js";
import { QueueTracker } from "./queue-tracker.js";
import { statusCodeOf } from "./routes.js";
import { Takeover } from "./takeover.js";

/** @import { AbstractChat, ChatStatus, UIMessage } from "ai" */
/** @import { ConnectionState } from "../ai-sdk.js" */
/** @import { RequestValidity } from "./conversation.js" */
/** @import { Failure } from "./failure.js" */
/** @import { ChatRoutes, History, SendOptions } from "./routes.js" */

const RETRY_DELAY_MS = 1000;
/** A request fails after this many failed loads and conflicts. */
const MAX_REQUEST_FAILURES = 5;
const DENIED_STATUS_CODES = [401, 403, 404];
/** The client errors that say nothing about the message. */
const TEMPORARY_STATUS_CODES = [401, 408, 429];
const CONFLICT_STATUS_CODE = 409;
/** Another member's response is in flight. */
const BUSY_STATUS_CODE = 423;
const FAILED_ANSWER_TEXT = "The answer was interrupted.";

/**
 * - `idle`: The chat is not connected, and has nothing to send.
 * - `delayed`: The next load waits for a moment, after a failure or while the page polls an answer.
 * - `loading`: The page fetches what has changed since its last load.
 * - `sending`: A request of the `Chat` is on its way.
 * - `stopping`: The user's Stop is on its way.
 * - `receiving`: The `Chat` reads a response.
 * - `resuming`: The page opens the stream of an answer that it has not received.
 * - `watching`: The page is up to date, and waits for a change.
 * @typedef {"idle" | "delayed" | "loading" | "sending" | "stopping" | "receiving" | "resuming" | "watching"} State
 */

/**
 * A request of the `Chat` that the backend has not stored yet.
 * @typedef {object} PendingRequest
 * @property {SendOptions} options
 * @property {string | undefined} lastId The ID of its last message.
 * @property {Delivery} delivery
 * @property {number} failureCount
 * @property {boolean} [isInFlight]
 * @property {boolean} wasQueued Whether the AI SDK's queue has sent it, without an action of the user.
 * @property {Error} [conflict] The backend's refusal with status 409 or 423, until the page has loaded the change.
 * @property {"active" | "ended"} [wait] The state of a question's wait for another member's answer, if it has had one.
 */

/**
 * @typedef {object} Callbacks
 * @property {(error: Error) => void} showError
 * @property {(error: Error) => void} onRetry
 * @property {(messages: UIMessage[]) => Promise<boolean>} isStepComplete Evaluates `sendAutomaticallyWhen`.
 * @property {(toolCall: ReturnType<Takeover["takeCalls"]>[number]) => Promise<void>} runTool Calls `onToolCall`.
 */

/** @param {ChatStatus} status */
export function isBusy(status) {
  return status === "submitted" || status === "streaming";
}

/** The transport of one `Chat`, which also loads the changes from elsewhere. */
export class Synchronizer {
  #chat;
  #routes;
  #callbacks;
  #keepsWaiting;
  #conversation;
  #connection = new ConnectionStatus();
  #stop = new PendingStop();
  #takeover = new Takeover();
  #hiddenQuestions = new HiddenQuestions();
  #queue = new QueueTracker();
  /** @type {"delayed" | "loading" | "resuming" | "watching"} The state when the page has nothing to send or receive. */
  #backgroundState = "loading";
  /** @type {{state: State, controller: AbortController} | undefined} The current step, while the loop runs. */
  #step;
  /** @type {PendingRequest | undefined} */
  #request;
  /** @type {Delivery | undefined} The newest response of the `Chat`. */
  #delivery;
  /** @type {Failure | undefined} */
  #failure;
  /** The ID of the last response whose end the page has reported since its last request. */
  #reportedId = "";
  /** The ID of an answer whose delivery has ended early, until the page has recovered it or sent a request. */
  #interruptedId = "";
  /** Whether the user has clicked Stop since the last request. */
  #isStopped = false;

  /**
   * @param {AbstractChat<UIMessage>} chat
   * @param {ChatRoutes} routes
   * @param {Callbacks} callbacks
   * @param {{keepWaiting?: boolean}} options
   */
  constructor(chat, routes, callbacks, { keepWaiting = false }) {
    this.#chat = chat;
    this.#routes = routes;
    this.#callbacks = callbacks;
    this.#keepsWaiting = keepWaiting;
    this.#conversation = new Conversation(chat.messages);
  }

  /** Whether the `Chat` is waiting for a chunk of its newest response. */
  get isReceiving() {
    return this.#delivery?.state === "open";
  }

  /** False if the last answer belongs to another member. */
  get isOwnResponse() {
    return this.#conversation.isOwnResponse;
  }

  /** The messages of the page, with the backend's metadata even if the application has replaced it. */
  get #page() {
    return this.#chat.messages.map((message) => this.#conversation.restoreMetadata(message));
  }

  /** The number of messages in a continuation, which omits the unsent questions after the last stored answer. */
  get #continuationLength() {
    const { messages } = this.#chat;
    const { answer } = this.#conversation;
    const length = messages.length - this.#conversation.findUnsentQuestions(messages).length;
    return answer && messages[length - 1]?.id === answer.id ? length : messages.length;
  }

  get #continuedMessage() {
    return this.#page.at(this.#continuationLength - 1);
  }

  /** The failed regeneration, while the page shows its error and ends with the restored messages. */
  get #failedRegeneration() {
    const { error, regeneration } = this.#failure ?? {};
    const isShown = error === this.#chat.error && regeneration?.restoredId === this.#chat.lastMessage?.id;
    return isShown ? regeneration : undefined;
  }

  /** The failed edit, while the page shows its error and exactly the restored messages. */
  get #failedEdit() {
    const { error, edit } = this.#failure ?? {};
    const isShown = edit && error === this.#chat.error && isSameConversation(edit.restored, this.#page);
    return isShown ? edit : undefined;
  }

  /**
   * Keep the chat up to date until the returned function is called.
   * @param {(state: ConnectionState) => void} [onChange]
   */
  connect(onChange) {
    const removeObserver = this.#connection.observe(onChange);
    this.#wake();
    return () => {
      removeObserver();
      this.#wake();
    };
  }

  /** @param {string} approvalId An approval that the user is deciding in this page. */
  recordDecision(approvalId) {
    this.#takeover.recordDecision(this.#continuedMessage, approvalId);
  }

  /** Prepare for the removal of messages by an edit. */
  prepareEdit() {
    this.#conversation.recordShownAnswer(this.#page);
  }

  /**
   * Prepare for the removal of messages by `regenerate()`.
   * @param {string | undefined} messageId Its argument. Without one, it repeats a failed edit or regeneration. With the
   *   ID of a failed edit's unsent question, it repeats that edit.
   * @returns {string | undefined} The argument for the base class.
   */
  prepareRegeneration(messageId) {
    this.#conversation.recordShownAnswer(this.#page);
    const { messages } = this.#chat;
    const edit = this.#failedEdit;
    const unsentId = this.#conversation.findUnsentQuestions(messages).at(-1)?.id;
    if (edit && (!messageId || messageId === unsentId)) {
      this.#chat.messages = edit.sent;
      return undefined;
    }
    const questionId = this.#failedRegeneration?.questionId;
    const index = messages.findIndex(({ id }) => id === questionId);
    if (!messageId && index !== -1) this.#chat.messages = messages.slice(0, index + 1);
    return messageId;
  }

  /**
   * Make `sendMessage()` without arguments repeat a failed regeneration, unless the restored answer can continue.
   * Also make it send a decision that is newer than the unsent questions.
   */
  prepareManualContinuation() {
    const last = this.#page.at(-1);
    if (last && isFinal(last)) this.prepareRegeneration(undefined);
    if (this.#takeover.hasNewDecision(this.#continuedMessage)) this.#hideQuestions();
  }

  /**
   * Return whether to send the tool answers of the last answer automatically. If the user has decided an approval of
   * another member's answer, start the client tools that its step still needs. Each result causes another call.
   */
  async prepareContinuation() {
    const { isStepComplete, runTool, showError } = this.#callbacks;
    const isComplete = await isStepComplete(this.#chat.messages.slice(0, this.#continuationLength));
    const last = this.#continuedMessage;
    if (this.isReceiving || isStreaming(last)) return false;
    if (!this.isOwnResponse && !this.#takeover.hasDecided(last)) return false;
    if (isComplete) return this.#hideQuestions();
    if (this.isOwnResponse) return false;
    for (const call of this.#takeover.takeCalls(last)) {
      runTool(call).catch((error) => {
        this.#failure = { error };
        showError(error);
      });
    }
    return false;
  }

  /**
   * Take the unsent questions off the page, because the AI SDK continues and resumes the last message.
   * They return with the next question, or when a load finds nothing more to receive.
   * @returns {boolean} False if they have to stay, because they are being sent.
   */
  #hideQuestions() {
    const { messages } = this.#chat;
    const questions = messages.slice(this.#continuationLength);
    if (questions.length === 0) return true;
    if (this.#request) return false;
    this.#hiddenQuestions.add(questions, this.#failure);
    this.#chat.messages = messages.slice(0, -questions.length);
    this.#backgroundState = "loading";
    this.#wake();
    return true;
  }

  /** Put the hidden questions back. Their failure returns too, unless there is a newer one. */
  #restoreQuestions() {
    const restored = this.#hiddenQuestions.restore(this.#chat.messages, this.#conversation);
    if (!restored) return;
    this.#chat.messages = restored.messages;
    this.#failure ??= restored.failure;
  }

  /**
   * Accept a request of the `Chat`, and return the stream of its response. It replaces the earlier response, and an
   * earlier request that has not been sent, whose messages it contains.
   * @param {SendOptions} options
   */
  submit(options) {
    const chat = this.#chat;
    if (this.#conversation.findUnsentQuestions(chat.messages).length > 0) this.#restoreQuestions();
    if (this.#request && !this.#request.isInFlight) this.#undoReplacedRegeneration(this.#request);
    const refusedId = this.#failure?.refusedId;
    this.#failure = undefined;
    this.#reportedId = "";
    this.#interruptedId = "";
    this.#isStopped = false;
    if (refusedId) chat.messages = this.#conversation.discardRefused(refusedId, this.#page);

    const last = chat.lastMessage;
    const isContinuation = last?.role === "assistant" && options.trigger === "submit-message";
    if (!isContinuation) this.#takeover.recordNewAnswerRequest();
    const delivery = new Delivery(isContinuation ? last.id : chat.generateId(), this.#conversation);
    delivery.abortOn(options.abortSignal);
    this.#delivery?.cancel();
    this.#delivery = delivery;
    const { wasQueued, followsDeletion } = this.#queue.recordRequest(last?.id);
    this.#request = { options, lastId: last?.id, delivery, failureCount: 0, wasQueued };
    if (wasQueued && followsDeletion) this.#failRequest(this.#request, createFailure("deleted"));
    else if (wasQueued && !this.isOwnResponse) this.#request.wait = "active";
    this.#stop.recordRequest(delivery.answerId);
    this.#backgroundState = "loading";
    this.#wake();
    return delivery.stream;
  }

  /**
   * Return the stream that the loop has opened for `resumeStream`. A call by the application gets none.
   * @param {AbortSignal} [signal]
   */
  takeResumedStream(signal) {
    if (!this.#delivery || !this.isReceiving || isBusy(this.#chat.status)) return null;
    this.#delivery.abortOn(signal);
    return this.#delivery.stream;
  }

  /** Stop the answer on the server, as soon as the backend can be reached. During a wait, cancel only that wait. */
  stop() {
    const { answer, foreignAnswer } = this.#conversation;
    const delivery = this.#request?.delivery;
    const cancelsWait = foreignAnswer && delivery?.state === "open" && delivery.answerId !== foreignAnswer.id;
    if (cancelsWait) this.#stop.forgetRequest(foreignAnswer.id);
    this.#stop.recordStop(cancelsWait ? undefined : answer);
    this.#isStopped = true;
    if (!this.#stop.isPending) return;
    this.#backgroundState = "loading";
    this.#wake();
  }

  /**
   * Continue after the `Chat` has ended its newest response.
   * @param {Error | undefined} error
   */
  finishResponse(error) {
    const delivery = /** @type {Delivery} */ (this.#delivery);
    if (error || this.#isStopped) this.#queue.recordPause();
    else this.#queue.recordMessages(this.#chat.experimental_queuedMessages);
    if (error && delivery.state === "open") {
      // A callback or a schema of the application has failed, and would fail again in a replay.
      this.#failure = { error };
      this.#reportedId = delivery.responseId;
      delivery.cancel();
    }
    if (delivery.state === "complete") this.#reportedId = delivery.responseId;
    else this.#interruptedId = delivery.answerId;
    if (delivery.state === "broken") this.#connection.report("reconnecting");
    this.#backgroundState = delivery.state === "broken" ? "delayed" : "loading";
    this.#wake();
  }

  /** @returns {State} */
  #chooseState() {
    const request = this.#request;
    const isReceiving = this.isReceiving || isBusy(this.#chat.status);
    const needsUpdates =
      this.#connection.isObserved || (!this.#hiddenQuestions.isEmpty && !this.#connection.isReleased);
    if (!request && !isReceiving && !this.#stop.isPending && !needsUpdates) return "idle";
    if (this.#backgroundState === "delayed") return "delayed";
    // A request stops only its user's own answer, so the Stop of another member's answer has to precede it.
    if (this.#stop.findResponseId(this.#conversation.foreignAnswer)) return "stopping";
    if (request?.conflict || request?.wait === "active") return "loading";
    if (request) return this.#conversation.isLoaded ? "sending" : "loading";
    if (this.#stop.findResponseId(this.#conversation.answer)) return "stopping";
    return isReceiving ? "receiving" : this.#backgroundState;
  }

  /** Start the loop, or make it choose its state again. */
  #wake() {
    // The caller finishes first. For example, React's StrictMode connects, disconnects and connects again.
    queueMicrotask(() => {
      this.#failAbandonedRequest();
      if (!this.#step) this.#run();
      else if (this.#chooseState() === "idle") this.#step.controller.abort();
    });
    // The first load can be large, and everything else has to wait for it anyway.
    const isFirstLoad = this.#step?.state === "loading" && !this.#conversation.isLoaded;
    if (!isFirstLoad) this.#step?.controller.abort();
  }

  /** Fail the request of a disconnected chat unless it can be sent at once. Later, another user may have logged in. */
  #failAbandonedRequest() {
    const request = this.#request;
    if (!request || request.isInFlight || !this.#connection.isReleased) return;
    if (this.#keepsWaiting && (request.wait || isStreaming(this.#conversation.foreignAnswer))) return;
    const isBlocked = this.#step?.state === "sending" || this.#step?.state === "stopping";
    if (!isBlocked && !request.wasQueued && this.#chooseState() === "sending") return;
    this.#failRequest(request, createFailure("disconnected"));
  }

  async #run() {
    for (let state = this.#chooseState(); state !== "idle"; state = this.#chooseState()) {
      this.#step = { state, controller: new AbortController() };
      const { signal } = this.#step.controller;
      try {
        await this.#runStep(state, signal);
      } catch (error) {
        if (!signal.aborted) this.#retryLater(/** @type {Error} */ (error));
      }
    }
    this.#step = undefined;
  }

  /**
   * @param {Exclude<State, "idle">} state
   * @param {AbortSignal} signal
   */
  #runStep(state, signal) {
    switch (state) {
      case "delayed":
        return this.#delay(signal);
      case "loading":
        return this.#load(signal);
      case "sending":
        return this.#send(/** @type {PendingRequest} */ (this.#request));
      case "stopping":
        return this.#sendStop();
      case "receiving":
        return this.#receive(signal);
      case "resuming":
        return this.#resume(signal);
      case "watching":
        return this.#watch(signal);
    }
  }

  /** @param {AbortSignal} signal */
  async #delay(signal) {
    await sleep(RETRY_DELAY_MS, signal).catch(() => {});
    this.#backgroundState = "loading";
  }

  /** @param {AbortSignal} signal */
  async #load(signal) {
    const conversation = this.#conversation;
    const history = await this.#routes.load(conversation.cursor, signal);
    throwIfAborted(signal);
    const wasCurrent = history.responseId === conversation.responseId;
    const wasOwn = conversation.isLoaded && conversation.isOwnResponse;
    const wasDeleted = !wasCurrent && history.responseId === "";
    const request = this.#request;
    const isWithdrawn = request !== undefined && this.#isWithdrawn(request);
    if (!wasCurrent) this.#queue.recordChange({ isUnreportedDeletion: wasDeleted && (!request || isWithdrawn) });
    const undone = request ? undefined : this.#findUndoneFailure(history);
    const { messages, hasChanged, validity } = conversation.merge(history, this.#page);
    this.#chat.messages = messages;
    if (hasChanged) this.#reviewFailure(validity);
    this.#failure ??= undone;
    // Another member has taken over deliberately, and the user's Stop was not meant for that response.
    if (!request && wasOwn && conversation.foreignAnswer) this.#stop.clear();
    if (!request) this.#finishLoad(history);
    else if (isWithdrawn) this.#dropRequest(request);
    else if (wasDeleted && (request.wait || request.wasQueued)) this.#failRequest(request, createFailure("deleted"));
    else if (request.conflict && wasCurrent) this.#failWithResponse(request, request.conflict);
    else this.#revalidate(request, validity);
    if (!request && this.#backgroundState !== "resuming") this.#reviewUnsent().catch(this.#callbacks.showError);
    this.#connection.report("connected");
  }

  /**
   * Return the failure of the last answer, if the page shows its error and the backend has undone its regeneration.
   * The stored chat then no longer has that error.
   * @param {History} history
   * @returns {Failure | undefined}
   */
  #findUndoneFailure(history) {
    const { error } = this.#chat;
    const isReported = metadataOf(this.#conversation.answer).responseId === this.#reportedId;
    if (!error || !isReported || this.#isStopped) return undefined;
    const regeneration = this.#conversation.findUndoneRegeneration(history);
    return regeneration && { error, regeneration };
  }

  /** Show the hidden questions with their error, or send a decision that a question's wait has held back. */
  async #reviewUnsent() {
    if (!this.#hiddenQuestions.isEmpty) {
      this.#restoreQuestions();
      const error = this.#failure?.error;
      if (error && error !== this.#chat.error) this.#callbacks.showError(error);
    } else if (this.#failure?.kind === "unsent" && this.#takeover.hasDecided(this.#continuedMessage)) {
      if (await this.prepareContinuation()) await this.#chat.sendMessage();
    }
  }

  /**
   * End a failure after a change of the stored chat, unless only the user can send what is left.
   * Tell the user if the change has discarded a failed edit or approval.
   * @param {RequestValidity} validity
   */
  #reviewFailure(validity) {
    if (!this.#failure || this.#conversation.findUnsentQuestions(this.#page).length > 0) return;
    const { kind, newAnswerId = "", regeneration, edit } = this.#failure;
    // `#continue` sends the tool answers of a failed request again, but not those of a restored answer.
    const isRestored = Boolean(regeneration ?? edit);
    if (isRestored && validity === "applicable" && this.#conversation.hasUnsentToolAnswers(this.#page)) return;
    this.#failure = undefined;
    if (validity !== "conflicting" || kind === "conflict") return;
    // The question of a restored edit is gone only if one of its attempts was stored.
    if (edit || this.#conversation.hasStored(newAnswerId)) return;
    this.#failure = createFailure("conflict");
    this.#callbacks.showError(this.#failure.error);
  }

  /**
   * Show the status of the stored chat, and choose the next state.
   * @param {History} history
   */
  #finishLoad({ errorText = FAILED_ANSWER_TEXT, requestedResponseId }) {
    const chat = this.#chat;
    const { answer } = this.#conversation;
    const { responseId = "", responseStatus } = metadataOf(answer);
    this.#stop.recordLoad(answer, requestedResponseId);
    if (this.#stop.isPending) return;
    // A resume would clear a failure, or add an answer that the user has removed. The page then polls the answer.
    this.#backgroundState = isStreaming(answer) ? "delayed" : "watching";
    if (chat.error && chat.error === this.#failure?.error) return;

    if (responseStatus === "failed") {
      if (responseId === this.#reportedId && (!chat.error || chat.error.message === errorText)) return;
      this.#reportedId = responseId;
      this.#callbacks.showError(new Error(errorText));
      return;
    }
    chat.clearError();
    const isShown = answer && chat.lastMessage?.id === answer.id;
    const hasToolsToRun = this.isOwnResponse && chat.lastMessage?.parts.some(isPendingCall);
    if (isShown && (isStreaming(answer) || hasToolsToRun)) {
      // The replay of a finished answer executes the client tools that the page has missed.
      // A Stop prevents that only until the user's next request.
      const isStopped = this.#isStopped && responseId === this.#stop.deliveredId;
      if (responseId !== this.#reportedId && !isStopped) this.#backgroundState = "resuming";
    } else if (!this.#isStopped && !this.#failure) {
      this.#continue().catch(this.#callbacks.showError);
    }
  }

  /** Send the automatic request or the next queued message. The AI SDK sends neither after an interruption. */
  async #continue() {
    const isRecovered = this.#chat.lastMessage?.id === this.#interruptedId;
    this.#interruptedId = "";
    const shouldContinue = isRecovered && (await this.prepareContinuation());
    if (this.#isStopped || this.isReceiving) return;
    if (shouldContinue) return this.#chat.sendMessage();
    // Sending a queued message begins with a Stop. The AI SDK also holds its queue while a call is pending.
    const { foreignAnswer } = this.#conversation;
    if (isStreaming(foreignAnswer) || foreignAnswer?.parts.some(isPendingCall)) return;
    this.#queue.recordMessages(this.#chat.experimental_queuedMessages);
    const { nextId } = this.#queue;
    if (nextId) this.#chat.experimental_sendQueuedMessageNow(nextId);
  }

  /**
   * @param {PendingRequest} request
   * @param {RequestValidity} validity
   */
  #revalidate(request, validity) {
    request.conflict = undefined;
    if (validity === "conflicting") this.#failRequest(request, createFailure("conflict"));
    if (validity === "applicable" && request.wait) this.#reviewWait(request);
    if (validity !== "obsolete") return;
    // The stored answer takes the place of the requested one, so a Stop from before the request does not apply to it.
    if (!this.#isStopped) this.#stop.clear();
    this.#dropRequest(request);
  }

  /**
   * Decide after a load whether a question keeps waiting for another member's answer, is sent, or stays unsent.
   * @param {PendingRequest} request
   */
  #reviewWait(request) {
    const { foreignAnswer } = this.#conversation;
    if (this.#isStopped) {
      this.#failRequest(request, createFailure("unsent"));
    } else if (isStreaming(foreignAnswer)) {
      request.wait = "active";
      request.failureCount = 0;
      this.#backgroundState = "delayed";
    } else if (!foreignAnswer || isFinal(foreignAnswer)) {
      request.wait = "ended";
    } else {
      this.#failRequest(request, createFailure("unsent"));
    }
  }

  /** @param {PendingRequest} request */
  async #send(request) {
    const chat = this.#chat;
    if (this.#isWithdrawn(request)) return this.#dropRequest(request);
    // A load may have inserted messages while the request was waiting.
    const count = chat.messages.findIndex(({ id }) => id === request.lastId) + 1;
    const messages = this.#page.slice(0, count);
    const { answerId } = request.delivery;
    /** @param {UIMessage | undefined} altered */
    const encode = (altered) => ({ ...this.#conversation.encodeChange(messages, altered), answerId });
    let response;
    request.isInFlight = true;
    try {
      response = await this.#routes.send({ ...request.options, messages }, encode);
    } catch (error) {
      request.isInFlight = false;
      if (this.#request === request) this.#handleSendError(request, /** @type {Error} */ (error));
      else this.#undoReplacedRequest(request);
      this.#failAbandonedRequest();
      return;
    }
    if (this.#request === request) this.#request = undefined;
    const page = this.#page;
    const answered = this.#conversation.confirm(messages, response.answer, page);
    const isReplaced = this.#request !== undefined && this.#request.lastId === request.lastId;
    chat.messages = isReplaced ? page : answered;
    request.delivery.begin(response);
    this.#connection.report("connected");
  }

  /**
   * @param {PendingRequest} request
   * @param {Error} error
   */
  #handleSendError(request, error) {
    const statusCode = statusCodeOf(error);
    request.failureCount++;
    const isChatBusy = statusCode === BUSY_STATUS_CODE;
    if (!isChatBusy && statusCode !== CONFLICT_STATUS_CODE) {
      this.#failWithResponse(request, error);
    } else if (request.failureCount >= MAX_REQUEST_FAILURES) {
      if (isChatBusy) this.#failWithResponse(request, error);
      else this.#failRequest(request, createFailure("conflict"));
    } else if (isChatBusy && this.#conversation.onlyAddsQuestions(this.#page)) {
      request.wait = "active";
    } else {
      request.conflict = error;
    }
  }

  /**
   * Fail a request with the error of its last attempt. If that is a refusal, the next message discards the request.
   * @param {PendingRequest} request
   * @param {Error} error
   */
  #failWithResponse(request, error) {
    const statusCode = statusCodeOf(error);
    const conversation = this.#conversation;
    if (statusCode === BUSY_STATUS_CODE && !conversation.hasStored(request.lastId ?? "")) {
      // A removal must not stay with the question, because it would later apply to an answer that the user has not seen.
      this.#chat.messages = conversation.revertChanges(this.#page);
      this.#failRequest(request, isStreaming(conversation.foreignAnswer) ? createFailure("unsent") : { error });
      return;
    }
    const isRefused = statusCode >= 400 && statusCode < 500 && !TEMPORARY_STATUS_CODES.includes(statusCode);
    this.#failRequest(request, { error }, { isRefused });
  }

  /**
   * Return whether the user has removed the last message of a request that has not been sent.
   * @param {PendingRequest} request
   */
  #isWithdrawn({ lastId }) {
    return lastId !== undefined && !this.#chat.messages.some(({ id }) => id === lastId);
  }

  /** @param {PendingRequest} request */
  #dropRequest(request) {
    this.#request = undefined;
    request.delivery.cancel();
  }

  /**
   * Restore what a regeneration has removed if a new question has replaced that request before it was stored.
   * @param {PendingRequest} request
   */
  #undoReplacedRegeneration({ lastId }) {
    if (this.#chat.lastMessage?.id === lastId) return;
    const restored = this.#conversation.undoRegeneration(lastId, this.#page);
    if (restored) this.#chat.messages = restored;
  }

  /**
   * Restore what an edit or a regeneration has removed if it has failed after a new question had replaced it.
   * @param {PendingRequest} request
   */
  #undoReplacedRequest(request) {
    const chat = this.#chat;
    if (chat.lastMessage?.id === request.lastId) return;
    this.#undoReplacedRegeneration(request);
    const restored = this.#conversation.undoEdit(request.lastId, this.#page, chat.generateId);
    if (restored) chat.messages = restored;
  }

  /**
   * Show the error of a request. Its messages stay on the page, so that `regenerate()` can send them again.
   * Those that an edit or a regeneration has removed return, because the next question would remove them from the
   * stored chat.
   * @param {PendingRequest} request
   * @param {Pick<Failure, "error" | "kind">} failure
   */
  #failRequest({ delivery, lastId }, { error, kind }, { isRefused = false } = {}) {
    this.#request = undefined;
    const newAnswerId = delivery.answerId === lastId ? undefined : delivery.answerId;
    const page = this.#page;
    /** @type {Failure} */
    const failure = { error, kind, newAnswerId };
    let shownId = lastId;
    let restored = this.#conversation.undoRegeneration(lastId, page);
    if (restored) {
      shownId = restored.filter((message) => !page.includes(message)).at(-1)?.id;
      failure.regeneration = { questionId: lastId, restoredId: shownId };
    } else {
      restored = this.#conversation.undoEdit(lastId, page, this.#chat.generateId);
      shownId = restored?.at(-1)?.id ?? lastId;
      failure.edit = restored && { sent: page, restored: [...restored] };
    }
    if (restored) this.#chat.messages = restored;
    if (isRefused) failure.refusedId = shownId;
    this.#failure = failure;
    if (delivery.state === "open") delivery.cancel(error);
    else this.#callbacks.showError(error);
  }

  async #sendStop() {
    const responseId = /** @type {string} */ (this.#stop.findResponseId(this.#conversation.answer));
    await this.#routes.stop(responseId);
    this.#stop.deliveredId = responseId;
  }

  /** @param {AbortSignal} signal */
  async #receive(signal) {
    // Otherwise, a user who switches between chats would soon use up the browser's connections.
    if (this.#connection.isReleased) this.#delivery?.cancel();
    // The response fails on `pagehide`. A connected chat resumes it, so the restored page must not show that error.
    const unwatch = watchPageCache(() => {
      if (this.#connection.isObserved) this.#delivery?.cancel();
    });
    await new Promise((resolve) => signal.addEventListener("abort", resolve));
    unwatch();
  }

  /** @param {AbortSignal} signal */
  async #resume(signal) {
    this.#backgroundState = "loading";
    const response = await this.#routes.resume(signal);
    if (!response) return;
    // The chat may have changed since the load, and a stream cannot deliver the question of a newer answer.
    const isShown = metadataOf(response.answer).responseId === metadataOf(this.#page.at(-1)).responseId;
    if (signal.aborted || !isShown) return response.reader.cancel();
    this.#delivery = new Delivery(response.answer.id, this.#conversation);
    this.#delivery.begin(response);
    this.#chat.resumeStream();
  }

  /** @param {AbortSignal} signal */
  async #watch(signal) {
    const hasChanged = await this.#routes.waitForChange(this.#conversation.responseId, signal);
    if (hasChanged) this.#backgroundState = "loading";
  }

  /** @param {Error} error */
  #retryLater(error) {
    const request = this.#request;
    const { isLoaded } = this.#conversation;
    const isDenied = DENIED_STATUS_CODES.includes(statusCodeOf(error));
    this.#backgroundState = "delayed";
    if (isDenied) {
      this.#stop.clear();
      this.#connection.report("denied");
    } else {
      this.#connection.report(isLoaded ? "reconnecting" : "loading");
    }
    if (request) {
      request.failureCount++;
      if (isDenied || request.failureCount >= MAX_REQUEST_FAILURES) this.#failRequest(request, { error });
    } else if (!isLoaded && this.#chat.status === "ready" && !isPageCached()) {
      // Without an error, the page would look like an empty chat.
      this.#callbacks.showError(error);
    }
    this.#callbacks.onRetry(error);
  }
}
