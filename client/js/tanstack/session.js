// The connection of one page to its chat. It shows a history and then follows the stream. A request interrupts that, and
// the page continues from the request's outcome.
import { combineSignals, throwIfAborted } from "../connection/abort.js";
import { ReadError } from "../durable-streams.js";
import { isChatGone, isTemporary } from "./backend.js";
import { ClientState } from "./client-state.js";
import { DisplayLog, isAfterCollection } from "./display-log.js";
import {
  bindInterrupts,
  CANCELLED,
  commitInterrupts,
  customName,
  failedRun,
  INTERMEDIATE,
  MESSAGES_REPLACED,
  RESPONSE_ENDED,
  RESPONSE_STARTED,
  TERMINAL_TYPES,
} from "./events.js";
import { FirstLoad } from "./first-load.js";
import { ForeignStep, HeldQueue, isChatBusy, NotSentError, waitForAnswer } from "./members.js";
import { ShownQuestions } from "./shown-questions.js";
import { StoredAnswers } from "./stored-answers.js";
import { UndoneRegeneration } from "./undone-regeneration.js";
import { UnsentQuestions } from "./unsent.js";
import { Wait } from "./wait.js";

/** @import { Backend, History } from "./backend.js" */
/** @import { ChatEvent, Message } from "./events.js" */

/**
 * @typedef {object} Run
 * @property {string} runId
 * @property {object[]} [clientTools]
 * @property {{interruptId: string}[]} [resume]
 * @property {Record<string, string>} [headers]
 */

/** @typedef {ReturnType<DisplayLog["addRequest"]>} Proof */

/**
 * The outcome of a request:
 * - `accepted`: The page follows its response from `history`.
 * - `settled`: It needs no response, because that has ended or the chat no longer waits for its tool results.
 * - `retryable`: A question has failed for a temporary reason. The page keeps its messages until the chat changes.
 * - `withheld`: It was not sent, because the first load has failed, another member's answer is unfinished, or the user
 *   has stopped it or left the chat.
 * - `failed`: The page returns to the stored messages.
 * @typedef {{state: "accepted", history: History, decisions?: Run["resume"]}
 *   | {state: "settled", decisions?: Run["resume"]}
 *   | {state: "retryable" | "withheld" | "failed", error: unknown}} Outcome
 */

/** How long a request waits for a history that it can do without. */
const OPTIONAL_LOAD_TIMEOUT_MS = 5000;
const UNSEEN_ANSWER_TEXT = "Your change was not saved, because another member's answer was in progress.";
const UNSUBSCRIBED_TEXT = "Your message was not sent, because you had left the chat. Send it again.";
const STEP_ENDED_TEXT = "the chat is not waiting for these tool results or approvals";

export class Session {
  #backend;
  #keepsWaiting;
  #client = new ClientState();
  #display = new DisplayLog();
  #reading = new AbortController();
  /** The wait of the latest request. */
  #wait = new Wait();
  #unsent = new UnsentQuestions();
  #queue = new HeldQueue();
  #answers = new StoredAnswers();
  #questions = new ShownQuestions();
  #undone = new UndoneRegeneration();
  /** @type {AbortSignal | undefined} The signal of the latest subscriber. */
  #subscription;
  /** @type {FirstLoad | undefined} */
  #firstLoad;
  /** @type {Promise<Outcome> | undefined} The page's latest request, until the page shows its outcome. */
  #request;
  /** Whether an earlier subscriber has sent that request. No client then waits for its response or its error. */
  #isInherited = false;
  /** The latest request that has an outcome. */
  #finishedId = "";
  #position = {
    /** The latest response that the page knows of. */
    responseId: "",
    /** The response whose events the page is applying. It is an earlier one during a replay. */
    appliedId: "",
    /** The offset up to which the page has applied all events. It is empty while the page applies more. */
    offset: "",
  };
  /** @type {ForeignStep | undefined} Set while the latest response belongs to another user. */
  #foreignStep;
  /** The response whose tool results the page has sent. Even if that has failed, the tools must not run again. */
  #answeredId = "";
  #stoppedAtMs = 0;

  /**
   * @param {Backend} backend
   * @param {{keepWaiting?: boolean}} options
   */
  constructor(backend, { keepWaiting = false }) {
    this.#backend = backend;
    this.#keepsWaiting = keepWaiting;
  }

  /** @param {{error?: Error, isLoading?: boolean}} chat */
  currentError({ error, isLoading }) {
    if (error && !this.#client.isOutdated(error)) return error;
    // An approval clears the client's error, but does not send the unsent questions.
    return isLoading ? undefined : this.#unsent.error;
  }

  /** @param {AbortSignal} signal */
  async *subscribe(signal) {
    // The subscriber can be a new client, which has shown nothing and executed no tool.
    this.#display = new DisplayLog(this.#display);
    this.#answeredId = "";
    this.#isInherited = true;
    if (this.#client.error.kind === "request") this.#client.error = { kind: "none" };
    if (this.#finishedId === this.#client.requestId) this.#wait.discardMessages();
    this.#subscription = signal;
    this.#firstLoad = new FirstLoad(this.#backend, signal);
    try {
      let history = await this.#firstLoad.history;
      while (!signal.aborted) {
        yield* this.#readUntilInterrupted(signal, history);
        history = undefined;
      }
    } catch (error) {
      this.#client.error = { kind: "subscription" };
      throw error;
    }
  }

  /**
   * @param {Message[]} messages
   * @param {object | undefined} data
   * @param {Run} run
   */
  async send(messages, data, run) {
    if (this.#foreignStep) run = { ...run, resume: this.#foreignStep.combine(run.resume) };
    if (isToolResult(messages, run)) this.#answeredId = this.#position.appliedId;
    // TanStack AI has changed its messages and dropped its parser's state, so the page continues from a new history.
    this.#reading.abort();
    this.#client.startRequest(run.runId, messages);
    this.#isInherited = false;
    this.#wait.cancel();
    this.#wait = new Wait();
    this.#request = this.#submit(messages, data, run, this.#wait);
    // A stop during `onResponse` could not reach this request.
    if (isAfterCollection(this.#stoppedAtMs, run.runId)) this.stop().catch(console.warn);
    const outcome = await this.#request;
    this.#finishedId = run.runId;
    if (!("error" in outcome)) return;
    // An exception would make TanStack AI discard its queue, so `#read` reports this error.
    if (outcome.error instanceof NotSentError) return;
    if (this.#client.requestId === run.runId && !this.#isInherited) this.#client.error = { kind: "request" };
    throw outcome.error;
  }

  async stop() {
    this.#stoppedAtMs = Date.now();
    const { requestId } = this.#client;
    // A stop that is meant for the page's request must not reach another member's answer.
    let responseId = this.#request && this.#foreignStep ? "" : this.#position.responseId;
    this.#wait.cancel();
    this.#firstLoad?.rejectWaiters(new DOMException("the request was stopped", "AbortError"));
    const outcome = await this.#request;
    if (outcome?.state === "withheld") return;
    if (outcome?.state === "accepted") {
      responseId = outcome.history.responseId;
    } else if (outcome) {
      // The request may have started a response although it has failed.
      const history = await this.#loadHistory();
      if (history.requestIds.at(-1) === requestId) responseId = history.responseId;
    }
    if (responseId) await this.#backend.retry(() => this.#backend.stop(responseId));
  }

  /**
   * Send a request after the first load and the previous request.
   * @param {Message[]} messages
   * @param {object | undefined} data
   * @param {Run} run
   * @param {Wait} wait
   * @returns {Promise<Outcome>}
   */
  async #submit(messages, data, run, wait) {
    const last = messages[messages.length - 1];
    const isQuestion = last?.role === "user" && !run.resume;
    const isNew = isQuestion && !this.#display.has(last.id);
    const newQuestions = isNew ? this.#findNewQuestions(messages) : [];
    const proof = this.#display.addRequest(messages, run.runId);
    if (this.#isRegeneration(messages, proof)) messages = this.#repeatUndone(messages, proof);
    this.#undone.addRequest(run.runId, messages);
    const { view } = proof;
    const [previous, loadError] = await Promise.all([this.#request, this.#firstLoad?.wait()]);
    // The page has not missed a turn if its own previous request is the only new one.
    if (previous?.state === "accepted" && previous.history.previousResponseId === view.responseId) {
      view.responseId = previous.history.responseId;
    }
    if (this.#foreignStep?.hasDecisions) return this.#replayStep();
    if (isNew) messages = this.#unsent.restore(messages, newQuestions, proof.removedIds);
    const isUnsent = isQuestion && (isNew || this.#unsent.has(last.id));
    const changesStored = this.#changesStored(messages, proof.removedIds);
    const removesAnswer = changesStored && proof.truncates;
    if (isQuestion && !isUnsent && !removesAnswer && followsToolCall(messages)) {
      const skipped = await this.#skipIfAnswered(last.id, changesStored);
      if (skipped) return skipped;
    }
    const heldError = this.#queue.release(run.runId);
    const queueError = isNew && !changesStored ? heldError : undefined;
    if (queueError) wait.start(messages);
    const error = queueError ?? loadError;
    const arranged = this.#unsent.arrange(messages, isQuestion, newQuestions);
    /** @type {Outcome} */
    const outcome = error
      ? { state: "withheld", error }
      : await this.#post(arranged, data, run, proof, isUnsent ? wait : undefined);
    if (!isQuestion) return "error" in outcome ? outcome : { ...outcome, decisions: run.resume };
    if ("error" in outcome && isTemporary(outcome.error)) {
      this.#unsent.keep(run.runId, messages, newQuestions, outcome.error);
    } else {
      this.#unsent.clear();
    }
    return outcome;
  }

  /**
   * Return the messages with which a regeneration repeats an undone one, if any, and add the rest to the proof.
   * `reload()` always asks for the last answer, so a retry looks like a deliberate regeneration of that answer.
   * @param {Message[]} messages
   * @param {Proof} proof
   */
  #repeatUndone(messages, proof) {
    const questionId = this.#undone.findQuestionId(this.#position.responseId);
    const index = messages.findIndex(({ id }) => id === questionId);
    if (index < 0) return messages;
    proof.removedIds = [...messages.slice(index + 1).map(({ id }) => id), ...proof.removedIds];
    return messages.slice(0, index + 1);
  }

  /**
   * Return a request's new question, after those that it has interrupted before they reached the connection.
   * @param {Message[]} messages They end with a new question.
   */
  #findNewQuestions(messages) {
    const areNew = messages.slice(0, -1).map(({ id, role }) => role === "user" && !this.#display.wasShown(id));
    return messages.slice(areNew.lastIndexOf(false) + 1);
  }

  /**
   * Return whether a request removes or edits a stored message.
   * @param {Message[]} messages
   * @param {string[]} removedIds
   */
  #changesStored(messages, removedIds) {
    const editedIds = messages.filter((message) => this.#questions.isEdited(message)).map(({ id }) => id);
    return this.#hasStored([...removedIds, ...editedIds]);
  }

  /**
   * Return whether one of some messages that the page has shown is stored.
   * @param {string[]} ids
   */
  #hasStored(ids) {
    return ids.some((id) => !this.#unsent.has(id));
  }

  /**
   * Return whether a request only replaces the answer to the last question, or repeats an undone regeneration.
   * @param {Message[]} messages
   * @param {Proof} proof
   */
  #isRegeneration(messages, { removedIds, truncates }) {
    const last = messages[messages.length - 1];
    if (!truncates || !this.#questions.has(last?.id) || this.#unsent.has(last.id)) return false;
    if (this.#changesStored(messages, [])) return false;
    if (last.id === this.#undone.findQuestionId(this.#position.responseId)) return true;
    return !removedIds.some((id) => this.#questions.has(id));
  }

  /**
   * Return the messages of the earlier requests from the same view whose changes a request must omit.
   * These are the refused requests, and a failed removal unless the user repeats it or has since removed more.
   * The unsent question of a failed edit is not omitted, so it follows the stored messages.
   * @param {Message[]} messages
   * @param {Proof} proof
   */
  #findOmittedIds(messages, { view, removedIds }) {
    const { refusedIds, failedRemoval } = view;
    if (!failedRemoval || failedRemoval.sentIds.at(-1) === messages.at(-1)?.id) return refusedIds;
    const laterRemovedIds = removedIds.filter((id) => !failedRemoval.removedIds.includes(id));
    if (this.#hasStored(laterRemovedIds)) return refusedIds;
    const sentIds = failedRemoval.sentIds.filter((id) => !this.#unsent.has(id));
    return new Set([...refusedIds, ...failedRemoval.removedIds, ...sentIds]);
  }

  /**
   * Return the outcome of a request that a late client tool may have caused, or `undefined` to send it.
   * Such a request repeats a stored question and removes no answer.
   *
   * | The question's answer | Without an edit or a removal | With one |
   * |-----------------------|------------------------------|----------|
   * | has not started       | sent                         | sent     |
   * | is the user's own     | settled                      | sent     |
   * | is another member's   | settled                      | failed   |
   * @param {string} questionId
   * @param {boolean} changesStored
   * @returns {Promise<Outcome | undefined>}
   */
  async #skipIfAnswered(questionId, changesStored) {
    try {
      const { isPending, isOwnResponse, messages } = await this.#backend.loadHistory();
      if (!isPending && messages.at(-1)?.id === questionId) return undefined;
      if (!changesStored) return { state: "settled" };
      if (isOwnResponse === false) return { state: "failed", error: new Error(UNSEEN_ANSWER_TEXT) };
      return undefined;
    } catch (error) {
      return { state: "failed", error };
    }
  }

  /**
   * @param {Message[]} messages
   * @param {object | undefined} data
   * @param {Run} run
   * @param {Proof} proof
   * @param {Wait} [wait] Given if the request ends with a question that is not stored.
   * @param {string} [awaitedResponseId] After a wait, the response that must still be the latest one.
   * @returns {Promise<Outcome>}
   */
  async #post(messages, data, run, proof, wait, awaitedResponseId) {
    const { view, removedIds } = proof;
    const { runId, clientTools: tools, resume } = run;
    const last = messages.at(-1);
    const isQuestion = last?.role === "user";
    const omittedIds = this.#findOmittedIds(messages, proof);
    const showsOmittedChange = omittedIds.size > 0;
    let change = { messages, removedIds, lastResponseId: view.responseId };
    if (showsOmittedChange && isQuestion && !omittedIds.has(last.id)) {
      const added = messages.filter(({ id }) => !omittedIds.has(id));
      change = { messages: added, removedIds: [], lastResponseId: "" };
    }
    change.messages = change.messages.map((message) => this.#answers.omitStoredParts(message));
    const canWait = wait && !this.#changesStored(change.messages, change.removedIds);
    // A late client tool releases TanStack AI's queue, even between two responses of another member's answer.
    if (canWait && !awaitedResponseId && this.#foreignStep && this.#answers.hasLateResult(messages)) {
      return this.#postAfterWait(messages, data, run, proof, wait);
    }
    // Without this load, the request would upload the turns that other pages have added.
    if (this.#backend.cachedResponseId !== view.responseId) await this.#tryLoadHistory();
    // Another user may have logged in since the page has unsubscribed.
    const outlastsPage = this.#keepsWaiting && canWait && (awaitedResponseId || this.#foreignStep);
    if (this.#subscription?.aborted && !outlastsPage) {
      return { state: "withheld", error: new NotSentError(UNSUBSCRIBED_TEXT) };
    }
    try {
      const fields = { ...change, data, runId, tools, resume, awaitedResponseId };
      const history = await this.#backend.send(fields, run.headers);
      return { state: "accepted", history };
    } catch (error) {
      if (isChatBusy(error) && canWait) return this.#postAfterWait(messages, data, run, proof, wait);
      if (isTemporary(error)) {
        const recovered = await this.#recover(runId);
        if (recovered) return recovered;
        if (isQuestion && this.#hasStored(change.removedIds)) {
          view.failedRemoval = { sentIds: messages.map(({ id }) => id), removedIds };
        }
        // The page keeps any other removal, because `reload()` could not repeat it from the stored messages.
        if (this.#isRegeneration(messages, proof)) return { state: "failed", error };
        return { state: isQuestion && !showsOmittedChange ? "retryable" : "failed", error };
      }
      // Every open page of the user executes a client tool, and the backend accepts only the first result.
      const isConflict = isChatBusy(error) || (error instanceof ReadError && error.status === 409);
      if (isConflict && isToolResult(messages, run)) return { state: "settled" };
      for (const { id } of messages) view.refusedIds.add(id);
      return { state: "failed", error };
    }
  }

  /**
   * Send a question once another member's answer is complete.
   * @param {Message[]} messages
   * @param {object | undefined} data
   * @param {Run} run
   * @param {Proof} proof
   * @param {Wait} wait
   * @returns {Promise<Outcome>}
   */
  async #postAfterWait(messages, data, run, proof, wait) {
    wait.start(messages);
    const subscription = this.#keepsWaiting ? undefined : this.#subscription;
    const { signal, release } = combineSignals(wait.signal, subscription);
    let responseId;
    try {
      responseId = await waitForAnswer(this.#backend, signal);
    } catch (error) {
      if (subscription?.aborted) return { state: "withheld", error: new NotSentError(UNSUBSCRIBED_TEXT) };
      return { state: "withheld", error: wait.signal.aborted ? new NotSentError() : error };
    } finally {
      release();
    }
    const outcome = await this.#post(messages, data, run, proof, wait, responseId);
    if (outcome.state !== "retryable") return outcome;
    // Any other error would discard the questions that were queued during the wait.
    return { state: "failed", error: new NotSentError(/** @type {Error} */ (outcome.error).message) };
  }

  /**
   * Show another member's response again instead of sending a request, so that the page executes its client tools.
   * @returns {Promise<Outcome>}
   */
  async #replayStep() {
    try {
      const history = await this.#backend.loadHistory();
      if (history.responseId !== this.#position.responseId) throw new Error(STEP_ENDED_TEXT);
      return { state: "accepted", history };
    } catch (error) {
      this.#foreignStep = undefined;
      return { state: "failed", error };
    }
  }

  /**
   * Return the outcome of a request if the backend has stored it, and only its reply was lost.
   * @param {string} requestId
   * @returns {Promise<Outcome | undefined>}
   */
  async #recover(requestId) {
    const history = await this.#tryLoadHistory();
    if (!history?.requestIds.includes(requestId)) return undefined;
    if (history.isPending && history.requestIds.at(-1) === requestId) return { state: "accepted", history };
    return { state: "settled" };
  }

  #tryLoadHistory() {
    return this.#backend.loadHistory(AbortSignal.timeout(OPTIONAL_LOAD_TIMEOUT_MS)).catch(() => undefined);
  }

  /** @param {AbortSignal} [signal] */
  #loadHistory(signal) {
    return this.#backend.retry(() => this.#backend.loadHistory(signal), signal);
  }

  /**
   * Yield and record events until the page sends a request, or must load the history again.
   * @param {AbortSignal} subscription
   * @param {History} [loaded]
   */
  async *#readUntilInterrupted(subscription, loaded) {
    this.#reading = new AbortController();
    const { signal, release } = combineSignals(subscription, this.#reading.signal);
    const display = this.#display;
    try {
      for await (const event of this.#read(signal, loaded)) {
        throwIfAborted(signal);
        this.#client.observe(event);
        if (event.type === "RUN_ERROR") this.#client.error = { kind: "answer", responseId: this.#position.responseId };
        this.#answers.observe(event);
        this.#questions.observe(event);
        display.prepare(event);
        yield event;
        // An answer in flight appears after the unsent questions. Their retry takes it off the page, but must keep it.
        if (this.#unsent.isEmpty || event.type === "MESSAGES_SNAPSHOT") display.observe(event);
        throwIfAborted(signal);
      }
    } catch (error) {
      if (!signal.aborted) throw error;
    } finally {
      release();
    }
  }

  /**
   * Yield the history and the events after it.
   * @param {AbortSignal} signal
   * @param {History} [loaded]
   * @returns {AsyncGenerator<ChatEvent>}
   */
  async *#read(signal, loaded) {
    if (this.#request) yield* this.#showHistoryDuringWait(signal);
    const outcome = await this.#request;
    throwIfAborted(signal);
    const failure = outcome && "error" in outcome ? outcome.error : undefined;
    const notSent = failure instanceof NotSentError ? failure : undefined;
    const ownOutcome = this.#isInherited ? undefined : outcome;
    if (ownOutcome && "decisions" in ownOutcome && ownOutcome.decisions) yield commitInterrupts(ownOutcome.decisions);
    if (ownOutcome && notSent) {
      // The request ends as a success, so that TanStack AI passes on its next queued question, which stays unsent too.
      this.#queue.hold(notSent);
      yield* this.#client.reset();
    }
    const accepted = ownOutcome?.state === "accepted" ? ownOutcome.history : undefined;
    const history = (outcome ? accepted : loaded) ?? (await this.#loadHistory(signal));
    throwIfAborted(signal);
    const isUnchanged = this.#display.hasHistory && history.offset === this.#position.offset;
    // A history that arrives during `onResponse` takes the question off the page.
    const showsUnsent = this.#unsent.ids.every((id) => this.#display.has(id));
    const keepsPage = ownOutcome?.state === "retryable" && isUnchanged && showsUnsent;
    this.#request = undefined;
    this.#queue.markReported();
    if (history.responseId !== this.#position.responseId) this.#foreignStep = undefined;
    if (history.isOwnResponse === false) this.#foreignStep ??= new ForeignStep();
    this.#position = { responseId: history.responseId, appliedId: history.lastResponseId, offset: "" };
    this.#client.reviewError(history.responseId, history.requestIds);
    this.#undone.observe(history);

    const messages = this.#unsent.appendTo(history);
    // If only the reply was lost, the history has the question.
    const unsentError = this.#unsent.isEmpty ? undefined : notSent;
    // `send` has thrown this error to a client that no longer shows the chat.
    const refusal = this.#isInherited && failure instanceof ReadError && !isTemporary(failure) ? failure : undefined;
    const requestError = unsentError ?? refusal;
    const shown = { ...history, messages, error: requestError?.message ?? history.error };
    yield* keepsPage ? this.#client.reset() : this.#showHistory(shown, accepted !== undefined);
    if (requestError) this.#client.error = { kind: "request" };

    try {
      for await (const events of this.#readBatches(history, signal)) {
        if (keepsPage || this.#unsent.observe(events)) return;
        const needsHistory = yield* this.#showEvents(events, history.user, accepted?.responseId);
        if (needsHistory) return;
      }
    } catch (error) {
      // The page does not load the history here, because that would create the chat again.
      if (isChatGone(error)) {
        const unsent = this.#unsent.appendTo({ messages: [], requestIds: [] });
        yield* this.#client.replaceMessages(unsent);
      }
      throw error;
    }
  }

  /**
   * Show the history and the page's question if another member's answer holds that question back, which can take
   * minutes. Before its first load, the page lacks the history. If a history has arrived during `onResponse`, the page
   * lacks the question.
   * @param {AbortSignal} signal
   */
  async *#showHistoryDuringWait(signal) {
    const waiting = await Promise.race([this.#request?.then(() => undefined), this.#wait.messages]);
    throwIfAborted(signal);
    if (!waiting) return;
    const questions = waiting.filter(({ role }) => role === "user");
    if (this.#display.hasHistory && questions.every(({ id }) => this.#display.has(id))) return;
    const { messages } = await this.#loadHistory(signal);
    const storedIds = new Set(messages.map(({ id }) => id));
    const shown = [...messages, ...waiting.filter(({ id }) => !storedIds.has(id))];
    yield* this.#client.showDuringRequest(shown, this.#isInherited);
  }

  /**
   * @param {History} history
   * @param {boolean} isReply Whether the page's request waits for the events after this history.
   */
  *#showHistory({ messages, lastResponseId, error }, isReply) {
    const client = this.#client;
    // The failure of an earlier answer must not hide that of the page's request.
    const failure = client.error.kind === "request" ? undefined : error;
    // A reset ends the answer in progress as a success. It also ends the connection status "connecting".
    const resetsFirst = !isReply && !failure && this.#display.hasHistory;
    yield* resetsFirst ? client.reset() : client.abandon();
    yield* client.replaceMessages(messages);
    this.#display.addView(lastResponseId);
    if (failure) yield* client.reportFailure(failure, messages);
    if (!isReply && !resetsFirst) yield* client.reset();
  }

  /**
   * Yield the events after a history. An outage does not end the page's request, because reading resumes at its offset.
   * @param {History} history
   * @param {AbortSignal} signal
   */
  async *#readBatches({ path, offset, events, isPending, responseId }, signal) {
    let activeId = findActiveId(events ?? [], isPending ? responseId : "");
    if (events) yield events;
    for (;;) {
      this.#position.offset = offset;
      let attemptCount = 0;
      const read = () => {
        attemptCount++;
        return this.#backend.readEvents({ path, offset, isIdle: !activeId }, signal);
      };
      const streamPage = await this.#backend.retry(read, signal).catch((error) => {
        if (attemptCount === 1) throw error;
      });
      throwIfAborted(signal);
      // The chat has expired or was replaced during an outage, so the page needs a new history.
      if (!streamPage) return;
      if (streamPage.events.length > 0) {
        this.#position.offset = "";
        yield streamPage.events;
      } else if (!this.#client.isRunning) {
        await this.#backend.pauseWhileHidden(signal);
      }
      if (streamPage.isClosed) {
        throw new ReadError({ status: 410, code: "stream_closed", message: "the chat is closed" });
      }
      offset = streamPage.nextOffset;
      activeId = findActiveId(streamPage.events, activeId);
    }
  }

  /**
   * Yield stored events as the page must apply them. Return whether it must load the history instead of the rest.
   * @param {ChatEvent[]} events
   * @param {string | undefined} user The page's user. A backend that stores no users names none.
   * @param {string} [ownResponseId] The response to the page's request.
   * @returns {Generator<ChatEvent, boolean>}
   */
  *#showEvents(events, user, ownResponseId) {
    const client = this.#client;
    const position = this.#position;
    for (const [index, event] of events.entries()) {
      const name = customName(event);
      if (name === MESSAGES_REPLACED) return true;
      if (name === RESPONSE_ENDED && event.value === position.responseId && event.error) {
        // The backend has died before it started a run.
        yield* failedRun(position.responseId, event.error);
      }
      const isReplay = position.appliedId !== position.responseId;
      if (name === RESPONSE_STARTED) {
        const responseId = String(event.value);
        if (!isReplay) {
          client.reviewError(responseId, [event.requestId]);
          yield* client.reset();
          position.responseId = responseId;
          const isForeign = user && event.user && event.user !== user;
          this.#foreignStep = isForeign ? new ForeignStep() : undefined;
        }
        position.appliedId = responseId;
        this.#display.addView(responseId);
      }
      const isFinish = event.type === "RUN_FINISHED";
      const isSuperseded = isFinish && events.slice(index).map(customName).includes(RESPONSE_STARTED);
      // The page must not act on these interrupts, but they have changed their tool calls. The history has the result.
      if (isSuperseded && !isReplay && event.outcome?.type === "interrupt") return true;
      const isAnswered = isSuperseded || (isFinish && position.appliedId === this.#answeredId);
      const allowed = isFinish && this.#foreignStep ? this.#foreignStep.filter(event) : event;
      if (isReplay && TERMINAL_TYPES.includes(event.type)) yield { ...event, ...INTERMEDIATE };
      else if (isAnswered) yield { ...event, ...CANCELLED };
      else if (position.appliedId === ownResponseId) yield bindInterrupts(allowed, client.requestId);
      else yield allowed;
    }
    return false;
  }
}

/**
 * Return the ID of the response that is in flight after some events, or an empty string.
 * @param {ChatEvent[]} events
 * @param {string} activeId The response that is in flight before them.
 */
function findActiveId(events, activeId) {
  for (const event of events) {
    if (customName(event) === RESPONSE_STARTED) activeId = String(event.value);
    if (customName(event) === RESPONSE_ENDED && event.value === activeId) activeId = "";
  }
  return activeId;
}

/**
 * Return whether the last answer has a tool call. If so, TanStack AI sends the messages whenever a client tool returns,
 * even if another page's question has arrived meanwhile. That request looks like a regeneration that removes no answer.
 * @param {Message[]} messages
 */
function followsToolCall(messages) {
  const parts = messages.filter(({ role }) => role === "assistant").at(-1)?.parts ?? [];
  return parts.some(({ type }) => type === "tool-call");
}

/**
 * Return whether a request has only the results of client tools.
 * @param {Message[]} messages
 * @param {Run} run
 */
function isToolResult(messages, { resume }) {
  if (!resume) return messages.at(-1)?.role === "assistant";
  return resume.every(({ interruptId }) => interruptId.startsWith("client_tool_"));
}
