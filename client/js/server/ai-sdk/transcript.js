// The messages of an AI SDK chat, and the log records that change them, without I/O.

import { FORMAT_VERSION } from "../chats/format-version.js";
import { countValues } from "../chats/input.js";
import { createMatcher, isSame } from "../chats/json.js";
import { isOwnResponse } from "../chats/members.js";
import { appendRegenerated, findRegenerated, hasOutput } from "../chats/regeneration.js";
import { selectRemoved } from "../chats/versions.js";
import { encodeUtf8 } from "../encoding.js";

/** @import { Chunk, Message, Part } from "./messages.js" */

/**
 * One request of a page, or one update by the backend. In `result` and `messages`, a part is null if the message's
 * previous version has the same part at that position.
 * @typedef {object} LogRecord
 * @property {number} formatVersion
 * @property {string} responseId The record's ID. The response to a request extends the last message.
 * @property {boolean} isUpdate Whether the backend made the change. An update has no response.
 * @property {string} [user] The user who owns the last message from now on. An update has one only if it adds
 *   a question.
 * @property {boolean} [isAttempt] Whether `completeAnswer` has started the response.
 * @property {Message | null} result The message that the previous response has written, unless it is large.
 * @property {string[]} retained The IDs of all responses so far that were too large to copy. Readers need their
 *   streams.
 * @property {Message[]} messages The new and changed messages.
 * @property {number} keep The conversation keeps this many messages, and continues with those in `ids`.
 * @property {string[]} ids
 */

/** @typedef {Pick<LogRecord, "responseId" | "isUpdate" | "user" | "isAttempt">} RecordHeader */

/**
 * The result of the newest response, which replaces that response's stream. It repeats the `responseId` and `retained`
 * of the previous record, because polls read only the last one. `terminal` is the chunk that has ended the response.
 * @typedef {object} CompactionRecord
 * @property {number} formatVersion
 * @property {string} responseId
 * @property {string[]} retained
 * @property {Message} result
 * @property {Chunk} terminal
 */

/** The conversation of a chat, and the messages that have left it. Callers must not modify the messages. */
export class Transcript {
  /** @type {Message[]} The conversation as of the last record. */
  #conversation = [];
  /** @type {Map<string, Message>} The newest version of each message that the log has ever had, by ID. */
  #logged = new Map();
  /** @type {Map<string, Set<Message>>} The versions that were removed or replaced, by ID. */
  #removed = new Map();
  /** @type {Set<string>} The IDs of the messages that the backend has removed. */
  #revokedIds = new Set();
  /** @type {Map<string, number>} The number of removed versions that preceded a replacement by the backend, by ID. */
  #revokedCounts = new Map();
  /** @type {Map<string, Set<string>>} The IDs of the approvals that the last response to each message has received. */
  #usedApprovals = new Map();
  /** @type {Map<string, string>} The user who owns each message, by ID. */
  #users = new Map();
  /** @type {Map<string, number>} */
  #attemptCounts = new Map();
  /** @type {Set<string>} */
  #idsWithSuccessor = new Set();
  /** @type {{keep: number, oldIds: string[]}[]} For each record, how many messages it has kept, and the others' IDs. */
  #changes = [];
  /** The number of JSON values in the records and the retained results. */
  #valueCount = 0;
  /** @type {Message | undefined} The message that the newest response extends, as it was at the start. */
  extendedMessage;
  /** @type {Message | undefined} The last message, with what the newest response has written so far. */
  result;
  /** @type {string[]} */
  responseIds = [];
  /** The ID of the newest response that a page has requested, or an empty string. */
  requestedResponseId = "";
  /** @type {string[]} */
  retainedIds = [];
  /** @type {Map<string, Chunk>} The terminal chunk of each compacted response, by ID. */
  compacted = new Map();
  /** @type {Message[]} The messages that the last answer has replaced, if it is a regeneration. */
  #regenerated = [];
  /** @type {{questionId: string, answer: Message} | undefined} The regeneration that the newest record has undone. */
  restoration;

  /** The ID of the newest response or update, or an empty string. */
  get newestId() {
    return this.responseIds.at(-1) ?? "";
  }

  /** The conversation. */
  get messages() {
    return this.result ? [...this.#conversation.slice(0, -1), this.result] : [...this.#conversation];
  }

  /** The last message of the conversation, if it is an answer. */
  get lastAnswer() {
    const last = this.messages.at(-1);
    return last?.role === "assistant" ? last : undefined;
  }

  /** The size that `result` would add to the log. */
  get resultBytes() {
    if (!this.result) return 0;
    return encodeUtf8(JSON.stringify(compress(this.result, this.#logged.get(this.result.id)))).length;
  }

  /** The messages and versions that are no longer in the conversation. */
  get removedMessages() {
    const removed = [...this.#removed.values()].flatMap((versions) => [...versions]);
    return selectRemoved(removed, this.messages);
  }

  /** All versions of all messages. It can have duplicates. */
  get allVersions() {
    return [...this.#logged.keys()].flatMap((id) => this.findVersions(id));
  }

  /**
   * Return whether a message belongs to a user. An answer belongs to the user of its last response.
   * @param {Message} message
   * @param {string} user
   */
  belongsTo(message, user) {
    return isOwnResponse(this.#users.get(message.id), user);
  }

  /**
   * Return the number of responses that the backend has started for an answer.
   * @param {Message} answer
   */
  countAttempts(answer) {
    return this.#attemptCounts.get(answer.id) ?? 0;
  }

  /**
   * Return whether another message has ever followed this one in the conversation.
   * @param {Message} message
   */
  hasHadSuccessor(message) {
    return this.#idsWithSuccessor.has(message.id);
  }

  /** Return the conversation with what a regeneration has removed, if its answer has failed without output. */
  planRestoration() {
    const answer = this.lastAnswer;
    if (!answer || this.#regenerated.every(isEmptyFailure)) return undefined;
    // The only update that keeps `#regenerated` is the stop of a failed answer.
    const hasFailed = !this.result || answer.metadata.responseStatus === "failed";
    if (!hasFailed || hasOutput([answer], "text")) return undefined;
    return appendRegenerated(this.messages.slice(0, -1), this.#regenerated);
  }

  /**
   * Return what has changed since a page's previous load. An unknown cursor gets the whole conversation.
   * @param {string} after The cursor of that load: the ID of the newest record, and the number of complete messages.
   */
  changesAfter(after) {
    const { messages } = this;
    const [, recordId, completeCount] = /^(\w+)\.(\d{1,9})$/.exec(after) ?? [];
    const changes = this.#changes.slice(this.responseIds.indexOf(recordId) + 1);
    // The first record keeps nothing, so an unknown ID needs no special case.
    let keep = Math.min(Number(completeCount ?? 0), messages.length);
    for (const change of changes) keep = Math.min(keep, change.keep);
    const removedIds = new Set(changes.flatMap(({ oldIds }) => oldIds));
    for (const { id } of messages) removedIds.delete(id);
    const isStreaming = this.result?.metadata.responseStatus === "streaming";
    return {
      keep,
      messages: messages.slice(keep),
      removedIds: [...removedIds],
      responseId: this.newestId,
      cursor: `${this.newestId}.${isStreaming ? messages.length - 1 : messages.length}`,
    };
  }

  /**
   * Return whether the conversation has ever had this version of a user's message.
   * @param {Message} message
   */
  hasStored(message) {
    return this.findVersions(message.id).some(createMatcher(message));
  }

  /**
   * Return the versions of a message, newest first.
   * @param {string} id
   */
  findVersions(id) {
    const newest = this.find(id);
    return newest ? [...(this.#removed.get(id) ?? []), newest].reverse() : [];
  }

  /**
   * Return whether a call still has no result, although a response has received its approval.
   * @param {Message} message
   * @param {Part} call
   */
  hasUsedApproval(message, call) {
    return isApproved(call) && Boolean(this.#usedApprovals.get(message.id)?.has(call.approval.id));
  }

  /**
   * Return the newest version of a message, even if it is not in the conversation.
   * @param {string} id
   */
  find(id) {
    return this.result?.id === id ? this.result : this.#logged.get(id);
  }

  /**
   * Return whether the backend has removed a message, or has replaced this version of it.
   * @param {Message} message
   */
  isRevoked(message) {
    if (this.#revokedIds.has(message.id)) return true;
    const revoked = [...(this.#removed.get(message.id) ?? [])].slice(0, this.#revokedCounts.get(message.id) ?? 0);
    return revoked.some(createMatcher(message)) && !isSame(message, this.find(message.id));
  }

  /**
   * Return the record that makes `messages` the conversation.
   * @param {Message[]} messages
   * @param {RecordHeader & {retainsResult: boolean}} options
   * @returns {LogRecord}
   */
  toRecord(messages, { retainsResult, ...header }) {
    const old = this.messages;
    let keep = 0;
    while (keep < messages.length && isSame(old[keep], messages[keep])) keep++;
    const rest = messages.slice(keep);
    const changed = rest.filter((message) => !isSame(message, this.find(message.id)));
    return {
      formatVersion: FORMAT_VERSION,
      ...header,
      result: this.result && !retainsResult ? compress(this.result, this.#logged.get(this.result.id)) : null,
      retained: retainsResult ? [...this.retainedIds, this.newestId] : this.retainedIds,
      messages: changed.map((message) => compress(message, this.find(message.id))),
      keep,
      ids: rest.map(({ id }) => id),
    };
  }

  /**
   * Return the number of JSON values that the chat would store with `messages` as its conversation.
   * @param {Message[]} messages
   */
  countValuesWith(messages) {
    const record = this.toRecord(messages, { responseId: "", isUpdate: false, retainsResult: false });
    return this.#valueCount + countValues(record);
  }

  /**
   * Return whether `result` must be read to the end of its response before a record is applied.
   * @param {LogRecord} record
   */
  retainsResult(record) {
    return record.retained.length > this.retainedIds.length;
  }

  /**
   * Apply the next record of the log.
   * @param {LogRecord | CompactionRecord} record
   */
  apply(record) {
    this.#valueCount += countValues(record);
    if ("terminal" in record) {
      this.result = this.#store(record.result);
      this.compacted.set(record.responseId, record.terminal);
      return;
    }
    if (this.result && this.retainsResult(record)) {
      this.#valueCount += countValues(compress(this.result, this.#logged.get(this.result.id)));
    }
    const result = this.retainsResult(record) ? this.result : record.result;
    if (result) this.#conversation[this.#conversation.length - 1] = this.#store(result);
    this.result = undefined;
    const old = this.#conversation.splice(record.keep);
    for (const message of record.messages) this.#store(message);
    for (const id of record.ids) this.#conversation.push(/** @type {Message} */ (this.#logged.get(id)));
    this.#trackRemovals(old, record);
    this.#trackRegeneration(old, record);
    const last = this.#conversation.at(-1);
    if (last && record.user !== undefined) this.#users.set(last.id, record.user);
    if (last && record.isAttempt) this.#attemptCounts.set(last.id, this.countAttempts(last) + 1);
    if (!record.isUpdate && !record.isAttempt) this.requestedResponseId = record.responseId;
    const lastKeptIndex = Math.max(record.keep - 1, 0);
    for (const { id } of this.#conversation.slice(lastKeptIndex, -1)) this.#idsWithSuccessor.add(id);
    this.extendedMessage = record.isUpdate ? undefined : last;
    if (this.extendedMessage) this.#trackApprovals(this.extendedMessage);
    this.retainedIds = record.retained;
    this.responseIds.push(record.responseId);
    this.#changes.push({ keep: record.keep, oldIds: old.map(({ id }) => id) });
  }

  /**
   * @param {Message[]} oldMessages
   * @param {LogRecord} record
   */
  #trackRegeneration(oldMessages, { keep, ids, isUpdate }) {
    const added = this.#conversation.slice(keep);
    this.restoration = undefined;
    if (oldMessages.length === 1 && added.length === 1 && oldMessages[0].id === added[0].id) {
      const isContinuationOrStop = !isUpdate || hasSameResponse(oldMessages[0], added[0]);
      if (!isContinuationOrStop) this.#regenerated = [];
    } else if (isUpdate) {
      const replacesEmptyAnswer = oldMessages.length === 1 && !hasOutput(oldMessages, "text");
      if (replacesEmptyAnswer && added.length > 0 && added.at(-1) === this.#regenerated.at(-1)) {
        this.restoration = { questionId: this.#conversation[keep - 1]?.id, answer: oldMessages[0] };
      }
      this.#regenerated = [];
    } else if (oldMessages.every(({ id }) => id !== ids.at(-1))) {
      this.#regenerated = findRegenerated(oldMessages, added.slice(0, -1), this.#regenerated, "text");
    } else {
      // A continuation has also changed another message.
      this.#regenerated = [];
    }
  }

  /** @param {Message} extendedMessage */
  #trackApprovals({ id, parts }) {
    const approvalIds = parts.filter(isApproved).map(({ approval }) => approval.id);
    this.#usedApprovals.set(id, new Set(approvalIds));
  }

  /** @param {Message} compressed */
  #store(compressed) {
    const oldParts = this.#logged.get(compressed.id)?.parts ?? [];
    const message = { ...compressed, parts: compressed.parts.map((part, index) => part ?? oldParts[index]) };
    this.#logged.set(message.id, message);
    return message;
  }

  /**
   * @param {Message[]} oldMessages
   * @param {LogRecord} record
   */
  #trackRemovals(oldMessages, { ids, isUpdate }) {
    const newIds = new Set(ids);
    for (const id of ids) this.#revokedIds.delete(id);
    for (const old of oldMessages) {
      const isRemoved = !newIds.has(old.id);
      const current = /** @type {Message} */ (this.#logged.get(old.id));
      // A request only adds to an assistant message, and a stop only sets its status. Neither loses anything.
      const isReplaced = current !== old && (old.role === "user" || (isUpdate && !hasSameResponse(old, current)));
      if (!isRemoved && !isReplaced) continue;
      const versions = this.#removed.get(old.id) ?? new Set();
      versions.add(old);
      this.#removed.set(old.id, versions);
      if (isUpdate && isRemoved) this.#revokedIds.add(old.id);
      if (isUpdate) this.#revokedCounts.set(old.id, versions.size);
    }
  }
}

/**
 * Return whether a stored message is an answer that has failed before any output.
 * @param {Message} message
 */
export function isEmptyFailure(message) {
  const hasFailed = message.role === "assistant" && message.metadata?.responseStatus === "failed";
  return hasFailed && !hasOutput([message], "text");
}

/**
 * Return whether an answer has kept its response ID. An application's update always assigns a new one.
 * @param {Message} old
 * @param {Message} current
 */
function hasSameResponse(old, current) {
  const areAnswers = old.role === "assistant" && current.role === "assistant";
  return areAnswers && old.metadata.responseId === current.metadata.responseId;
}

/** @param {Part} part */
function isApproved(part) {
  return part.state === "approval-responded" && part.approval?.approved === true;
}

/**
 * @param {LogRecord} request The record that has started the response.
 * @param {Message} initial The message that the response has extended.
 * @param {Message} result
 * @param {Chunk} terminal
 * @returns {CompactionRecord}
 */
export function toCompactionRecord({ responseId, retained }, initial, result, terminal) {
  return { formatVersion: FORMAT_VERSION, responseId, retained, result: compress(result, initial), terminal };
}

/**
 * @param {Message} message
 * @param {Message | undefined} previous
 * @returns {any}
 */
function compress(message, previous) {
  return {
    ...message,
    parts: message.parts.map((part, index) => (isSame(part, previous?.parts[index]) ? null : part)),
  };
}
