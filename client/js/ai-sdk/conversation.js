// The merging of a page's messages with the stored ones, without I/O.
//
// A local change stays on the page until the chat changes elsewhere. The page then shows the stored messages, with its
// unsent tool answers, followed by its unsent questions. A failed edit or regeneration restores its
// messages at once.
import { isToolUIPart } from "ai";
import { encodeReferences } from "../references.js";
import { StoredVersions, versionOf } from "./stored-versions.js";

/** @import { UIMessage, UIMessageChunk } from "ai" */
/** @import { History } from "./routes.js" */
/** @import { ResponseMetadata } from "./stored-versions.js" */

/**
 * The effect of a change from elsewhere on a request that has not been stored.
 * - `applicable`: The request only adds a question or tool answers, and can follow the change.
 * - `obsolete`: The chat already has what the request asks for, or no longer waits for its tool results.
 * - `conflicting`: The user must decide again.
 * @typedef {"applicable" | "obsolete" | "conflicting"} RequestValidity
 */

/**
 * What one page knows about its stored chat.
 *
 * Each method that takes `page` takes the messages that the page shows, after `restoreMetadata`.
 */
export class Conversation {
  /** @type {UIMessage[]} The messages of the last history. */
  #stored = [];
  /** The conversation as of `responseId`. Every difference between it and the page is a local change. */
  #base;
  #versions = new StoredVersions();
  /** @type {Map<string, UIMessage>} What the application has made of each new question, for all later uploads. */
  #alterations = new Map();
  /** @type {Map<string, UIMessage["parts"][number]>} The answered tool calls, which a replay resets on the page. */
  #answeredCalls = new Map();
  /** @type {UIMessage | undefined} The last answer as the page showed it before an edit or a regeneration. */
  #shownAnswer;
  /** @type {Map<string, UIMessage>} The failed edits, by the ID of the unsent question that has the text of each. */
  #failedEdits = new Map();
  /** The cursor of the last history, or an empty string before the first one. */
  cursor = "";
  /** The ID of the newest response or update that the page has shown. Requests send it as their proof. */
  responseId = "";
  /** False if the last answer belongs to another member. */
  isOwnResponse = true;

  /** @param {UIMessage[]} initialMessages */
  constructor(initialMessages) {
    this.#base = [...initialMessages];
  }

  get isLoaded() {
    return this.cursor !== "";
  }

  /** The last stored message, if it is an answer. */
  get answer() {
    const last = this.#base.at(-1);
    return last?.role === "assistant" ? last : undefined;
  }

  /** The last stored message, if it is another member's answer. */
  get foreignAnswer() {
    return this.isOwnResponse ? undefined : this.answer;
  }

  /**
   * Return a message with the backend's metadata, if it is a stored answer from which the application has removed that.
   * A `responseId` that is present stays, because it names the version to which the page's tool answers belong.
   * @param {UIMessage} message
   * @returns {UIMessage}
   */
  restoreMetadata(message) {
    const known = this.#versions.findMetadata(message.id);
    if (!known || metadataOf(message).responseId) return message;
    return { ...message, metadata: { ...metadataOf(message), ...known } };
  }

  /**
   * Apply a history. Return the messages to show, and whether a request with the messages of `page` is still valid.
   *
   * The chat has changed if its messages or their versions differ from the base. The page then shows the stored
   * messages and its unsent questions. Otherwise, it keeps its own list, with the stored content of each answer. In both
   * cases, it keeps its tool answers if their response is still the last one. The first matching row applies:
   *
   * | Changed | The page                                  | The stored chat                 | Validity    |
   * |---------|-------------------------------------------|---------------------------------|-------------|
   * | no      | any                                       | any                             | applicable  |
   * | yes     | any                                       | is the page plus a new answer   | obsolete    |
   * | yes     | is empty, or edits, removes or reorders   | any                             | conflicting |
   * | yes     | ends with a question                      | has ever had that question      | conflicting |
   * | yes     | ends with a question                      | has never had it                | applicable  |
   * | yes     | ends with an answer                       | ends with the same response     | applicable  |
   * | yes     | ends with an answer                       | has all of the page's decisions | obsolete    |
   * | yes     | ends with an answer                       | lacks one, or has its opposite  | conflicting |
   * @param {History} history
   * @param {UIMessage[]} page
   * @returns {{messages: UIMessage[], hasChanged: boolean, validity: RequestValidity}}
   */
  merge(history, page) {
    const unsent = this.findUnsentQuestions(page);
    this.#stored = [...this.#stored.slice(0, history.keep), ...history.messages];
    this.cursor = history.cursor;
    this.responseId = history.responseId;
    this.isOwnResponse = history.isOwnResponse ?? true;
    for (const message of history.messages) this.#versions.record(message);
    // A request whose HTTP response was lost has stored its question. If that question was removed since, it is not an
    // unsent one.
    for (const id of history.removedIds) this.#versions.recordId(id);
    // Only a history can tell whether an initial answer without the backend's metadata is a stored one.
    const oldBase = this.#base.filter((message) => canBeStored(message) || this.hasStored(message.id));
    this.#base = this.#stored;

    const stored = this.#stored.map((message) =>
      message === this.answer ? this.#withToolAnswers(message, page) : message,
    );
    if (isSameConversation(oldBase, stored) && !unsent.some(({ id }) => this.hasStored(id))) {
      const answers = new Map(stored.filter(({ role }) => role === "assistant").map((answer) => [answer.id, answer]));
      const messages = page.map((message) => answers.get(message.id) ?? message);
      return { messages, hasChanged: false, validity: "applicable" };
    }
    const questions = this.findUnsentQuestions(page).filter(({ id }) => !this.#isStoredAsEdit(id));
    return { messages: [...stored, ...questions], hasChanged: true, validity: this.#validate(page, oldBase) };
  }

  /**
   * Return the regeneration that a history undoes: known messages follow its question again, in place of its answer.
   * Call this before `merge`.
   * @param {History} history
   * @returns {{questionId: string, restoredId: string} | undefined}
   */
  findUndoneRegeneration({ keep, messages, removedIds }) {
    if (!this.answer || !removedIds.includes(this.answer.id)) return undefined;
    const questionId = this.#base.at(-2)?.id ?? "";
    const ids = [...this.#stored.slice(0, keep), ...messages].map(({ id }) => id);
    const restoredId = ids.pop() ?? "";
    return ids.includes(questionId) && this.hasStored(restoredId) ? { questionId, restoredId } : undefined;
  }

  /**
   * Record that the backend has stored a request. Return the page's messages with the request's answer.
   * @param {UIMessage[]} sent
   * @param {UIMessage} answer
   * @param {UIMessage[]} page
   */
  confirm(sent, answer, page) {
    const last = sent[sent.length - 1];
    this.#base = [...sent.filter((message) => this.#isStorable(message) && message.id !== answer.id), answer];
    this.responseId = metadataOf(answer).responseId ?? "";
    this.isOwnResponse = true;
    for (const message of this.#base) this.#versions.record(message);
    if (last.id === answer.id) this.#versions.record({ ...answer, parts: last.parts });

    return page.flatMap((message) => {
      if (message.id === answer.id) return [{ ...message, metadata: answer.metadata }];
      return isSameVersion(message, last) ? [message, answer] : [message];
    });
  }

  /**
   * Return the page's messages without the changes of a request that the backend has refused.
   * @param {string} refusedId The ID of the last message of that request.
   * @param {UIMessage[]} page
   */
  discardRefused(refusedId, page) {
    const later = page.slice(page.findIndex(({ id }) => id === refusedId) + 1);
    const questions = this.findUnsentQuestions(later);
    const followsRefused = page.at(-questions.length - 1)?.id === refusedId;
    return questions.length > 0 && followsRefused ? [...this.#base, ...questions] : page;
  }

  /**
   * Keep the page's copy of the last answer, in case it is restored. The base lacks the chunks since the last history.
   * @param {UIMessage[]} page
   */
  recordShownAnswer(page) {
    this.#shownAnswer = page.find(({ id }) => id === this.answer?.id) ?? this.#shownAnswer;
  }

  /**
   * Return the page's messages with the stored ones that a regeneration has removed, before any unsent questions.
   * @param {string | undefined} questionId The ID of the last message of a request that has not been stored.
   * @param {UIMessage[]} page
   * @returns {UIMessage[] | undefined} Undefined if the request is no regeneration, or the page has changed otherwise.
   */
  undoRegeneration(questionId, page) {
    const index = page.findIndex(({ id }) => id === questionId);
    if (page[index]?.role !== "user") return undefined;
    const storedIndex = this.#base.findIndex((message) => isSameVersion(message, page[index]));
    const later = page.slice(index + 1);
    if (storedIndex === -1 || later.length > this.findUnsentQuestions(later).length) return undefined;

    const shownIds = new Set(page.map(({ id }) => id));
    const removed = this.#base.slice(storedIndex + 1).filter(({ id }) => !shownIds.has(id));
    if (removed.length === 0) return undefined;
    return [...page.slice(0, index + 1), ...this.#withShownAnswer(removed), ...later];
  }

  /**
   * Return the stored messages, followed by the questions that were to replace the last of them.
   * An edited question gets a new ID, which makes it an unsent question.
   * @param {string | undefined} questionId The ID of the last message of a request that has not been stored.
   * @param {UIMessage[]} page
   * @param {() => string} generateId
   * @returns {UIMessage[] | undefined} Undefined if the page has the last stored message, or has changed otherwise.
   */
  undoEdit(questionId, page, generateId) {
    const last = this.#base.at(-1);
    if (!last || page.some(({ id }) => id === last.id)) return undefined;
    let start = page.length;
    while (page[start - 1]?.role === "user") start--;
    const questions = page.slice(start);
    if (!questions.some(({ id }) => id === questionId)) return undefined;

    const changed = questions.filter((question) => !this.#base.some((stored) => hasSameParts(stored, question)));
    const unsent = changed.map((question) => {
      const isEdit = this.hasStored(question.id) || this.#base.some(({ id }) => id === question.id);
      return isEdit ? this.#copyEdit(question, generateId()) : question;
    });
    return [...this.#withShownAnswer(this.#base), ...unsent];
  }

  /**
   * Return the stored messages, followed by the page's unsent questions.
   * @param {UIMessage[]} page
   */
  revertChanges(page) {
    return [...this.#base, ...this.findUnsentQuestions(page)];
  }

  /**
   * Return the user messages at the end of the page that have never been stored.
   * @param {UIMessage[]} page
   */
  findUnsentQuestions(page) {
    let start = page.length;
    while (page[start - 1]?.role === "user" && !this.hasStored(page[start - 1].id)) start--;
    return page.slice(start);
  }

  /**
   * Return whether the page ends with the last stored answer, and has tool answers for it that are not stored.
   * @param {UIMessage[]} page
   */
  hasUnsentToolAnswers(page) {
    const last = page.at(-1);
    if (!last || !this.answer || !isSameVersion(last, this.answer)) return false;
    return !this.#versions.isUnchanged(last);
  }

  /**
   * Return whether the page's only change is that it ends with unsent questions.
   * @param {UIMessage[]} page
   */
  onlyAddsQuestions(page) {
    const kept = page.filter(({ id }) => this.hasStored(id));
    return this.findUnsentQuestions(page).length > 0 && isSameConversation(kept, this.#base);
  }

  /** @param {string} id */
  hasStored(id) {
    return this.#versions.hasId(id);
  }

  /**
   * Return the fields with which a request describes its messages as a change of the stored conversation.
   * @param {UIMessage[]} request
   * @param {UIMessage | undefined} altered The application's version of the last message.
   */
  encodeChange(request, altered) {
    const last = request.at(-1);
    if (last?.role === "user" && altered?.role === "user" && !this.#versions.hasVersion(last)) {
      if (!isSameVersion(altered, last)) this.#alterations.set(keyOfVersion(last), altered);
    }
    const messages = request.filter((message) => message === last || this.#isStorable(message));
    const sentIds = new Set(messages.map(({ id }) => id));
    const change = encodeReferences(messages, this.#base, (message) => this.#versions.isUnchanged(message));
    return {
      lastResponseId: this.responseId,
      previousMessageId: change.previousMessageId,
      messages: change.messages.map((item) => (typeof item === "string" ? item : this.#withAlteration(item))),
      removedIds: this.#base.map(({ id }) => id).filter((id) => !sentIds.has(id)),
    };
  }

  /**
   * @param {string} answerId
   * @param {UIMessageChunk} chunk
   */
  recordChunk(answerId, chunk) {
    this.#versions.recordChunk(answerId, chunk);
  }

  /** @param {UIMessage[]} messages */
  #withShownAnswer(messages) {
    const shown = this.#shownAnswer;
    return messages.map((message) => (shown && isSameVersion(shown, message) ? shown : message));
  }

  /**
   * Return a new question with the content of a failed edit.
   * @param {UIMessage} edit
   * @param {string} id
   */
  #copyEdit(edit, id) {
    const copy = { ...edit, id };
    const uploaded = this.#withAlteration(edit);
    this.#failedEdits.set(id, uploaded);
    if (uploaded !== edit) this.#alterations.set(keyOfVersion(copy), { ...uploaded, id });
    return copy;
  }

  /**
   * Return whether an unsent question is the copy of an edit that was stored, because only its HTTP response was lost.
   * @param {string} questionId
   */
  #isStoredAsEdit(questionId) {
    const edit = this.#failedEdits.get(questionId);
    return edit !== undefined && this.#stored.some((message) => hasSameParts(message, edit));
  }

  /** @param {UIMessage} message */
  #withAlteration(message) {
    return this.#alterations.get(keyOfVersion(message)) ?? message;
  }

  /**
   * Return false for a message that the backend ignores, because the application has made it up.
   * @param {UIMessage} message
   */
  #isStorable(message) {
    return message.role === "system" ? this.hasStored(message.id) : canBeStored(message);
  }

  /**
   * Return a stored answer with the tool results and approvals that the page has not sent yet.
   * @param {UIMessage} stored
   * @param {UIMessage[]} page
   */
  #withToolAnswers(stored, page) {
    /** @type {(callId: string, index: number) => string} Some providers reuse a call ID in a later step. */
    const keyOf = (callId, index) => `${metadataOf(stored).responseId} ${index} ${callId}`;
    const localParts = page.find((message) => isSameVersion(message, stored))?.parts ?? [];
    for (const [index, part] of localParts.entries()) {
      const isAnswered = isToolUIPart(part) && part.state !== "input-streaming" && !isPendingCall(part);
      if (isAnswered) this.#answeredCalls.set(keyOf(part.toolCallId, index), part);
    }
    const parts = stored.parts.map((part, index) => {
      if (!isToolUIPart(part) || !isPendingCall(part)) return part;
      return this.#answeredCalls.get(keyOf(part.toolCallId, index)) ?? part;
    });
    return { ...stored, parts };
  }

  /**
   * @param {UIMessage[]} request
   * @param {UIMessage[]} oldBase
   * @returns {RequestValidity}
   */
  #validate(request, oldBase) {
    const oldIds = new Set(oldBase.map(({ id }) => id));
    const hasNewAnswer = this.answer && !oldIds.has(this.answer.id);
    if (hasNewAnswer && isSameConversation(request, this.#stored.slice(0, -1))) return "obsolete";

    const last = request.at(-1);
    const kept = request.filter(({ id }) => oldIds.has(id));
    if (!last || !isSameConversation(kept, oldBase)) return "conflicting";
    if (last.role === "user") return this.hasStored(last.id) ? "conflicting" : "applicable";
    if (this.answer && isSameVersion(last, this.answer)) return "applicable";

    const stored = this.#stored.find(({ id }) => id === last.id);
    const approvals = last.parts.filter(isToolUIPart).filter(({ state }) => state === "approval-responded");
    return approvals.every((call) => hasDecision(stored, call)) ? "obsolete" : "conflicting";
  }
}

/**
 * Return whether a stored answer has the page's decision on a call.
 *
 * The history omits the running calls of an answer in flight, so a call that is missing there counts as approved.
 * A denial needs proof, because its user must learn that the tool may be running.
 * @param {UIMessage | undefined} stored
 * @param {{approval?: {id: string, approved?: boolean}}} call
 */
function hasDecision(stored, call) {
  const storedCall = findCall(stored, call);
  if (!storedCall && isStreaming(stored)) return call.approval?.approved === true;
  return storedCall?.approval?.approved === call.approval?.approved;
}

/**
 * Return the fields that the backend adds to the metadata of an answer.
 * @param {{metadata?: unknown} | undefined} answer
 * @returns {ResponseMetadata}
 */
export function metadataOf(answer) {
  return answer?.metadata ?? {};
}

/** @param {UIMessage | undefined} answer */
export function isStreaming(answer) {
  return metadataOf(answer).responseStatus === "streaming";
}

/**
 * Return whether no further response of an answer is expected. A response also ends at a tool call and at a crash.
 * @param {UIMessage} answer
 */
export function isFinal(answer) {
  const { responseStatus } = metadataOf(answer);
  if (responseStatus !== "finished") return responseStatus === "stopped";
  const stepStart = answer.parts.map(({ type }) => type).lastIndexOf("step-start");
  const calls = answer.parts.slice(stepStart + 1).filter(isToolUIPart);
  // A provider completes its hosted calls, such as a web search, within the step that has the final text.
  return calls.every((call) => call.providerExecuted && call.state.startsWith("output-"));
}

/**
 * Return whether a part is a tool call that waits for a result or an approval.
 * @param {UIMessage["parts"][number]} part
 */
export function isPendingCall(part) {
  return isToolUIPart(part) && ["input-available", "approval-requested"].includes(part.state);
}

/**
 * Return false for an assistant message that the application has made up, such as a greeting.
 * @param {UIMessage} message
 */
function canBeStored(message) {
  return message.role !== "assistant" || metadataOf(message).responseId !== undefined;
}

/**
 * Return the tool call of a message that has the same approval ID as `call`.
 * @param {UIMessage | undefined} message
 * @param {{approval?: {id: string}}} call
 */
export function findCall(message, { approval }) {
  return message?.parts.filter(isToolUIPart).find((part) => part.approval?.id === approval?.id);
}

/**
 * @param {UIMessage[]} first
 * @param {UIMessage[]} second
 */
export function isSameConversation(first, second) {
  return first.length === second.length && first.every((message, index) => isSameVersion(message, second[index]));
}

/**
 * @param {UIMessage} first
 * @param {UIMessage} second
 */
function isSameVersion(first, second) {
  return first === second || (first.id === second.id && versionOf(first) === versionOf(second));
}

/**
 * Return whether two questions are the same version, apart from their metadata.
 * @param {UIMessage} first
 * @param {UIMessage} second
 */
function hasSameParts(first, second) {
  return isSameVersion({ ...first, metadata: undefined }, { ...second, metadata: undefined });
}

/** @param {UIMessage} message */
function keyOfVersion(message) {
  return `${message.id} ${versionOf(message)}`;
}
