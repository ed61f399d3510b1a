// The state of a TanStack AI chat, built from its events by TanStack AI's own processor. Performs no I/O.
import { restoreInboundChunk, StreamProcessor } from "@tanstack/ai/client";
import { TERMINAL_TYPES } from "../../tanstack/events.js";
import { isSame } from "../chats/json.js";
import { appendRegenerated, findRegenerated, hasOutput } from "../chats/regeneration.js";
import { selectRemoved } from "../chats/versions.js";
import { mergeDeltas } from "../chunk-batch.js";
import { createThrottledWarn } from "../warnings.js";
import { customName, MESSAGES_REPLACED, OpenRuns, RESPONSE_ENDED, RESPONSE_STARTED } from "./events.js";
import { countEventValues } from "./input.js";
import { isHostedCall } from "./prompt.js";

/** @import { UIMessage } from "@tanstack/ai" */
/** @import { Event } from "./events.js" */

/** @typedef {{type: string, [field: string]: any}} Part */
/** @typedef {{id: string, role: string, parts: Part[], name?: string, metadata?: any}} Message */

/**
 * The start of a response. An update by the backend counts as an empty response.
 * @typedef {object} Start
 * @property {Message[]} messages The conversation at that point.
 * @property {string} [appendOffset] The offset of the append that ends with the start event.
 * @property {string} requestId The page's ID for its request, or an empty string.
 */

/** @typedef {{messages: Message[], status: "finished" | "stopped" | "failed"}} Ending */

const warn = createThrottledWarn();

/**
 * The end of a linked list of messages. The conversations of all responses share their unchanged messages in this form,
 * because a copy for each response would take quadratic time and memory.
 * @typedef {object} Link
 * @property {Message} message
 * @property {Link | undefined} previous
 * @property {number} length
 * @property {number} keep The number of messages other than activities, by which a replacement names this position.
 * @property {number} answerStart The index after the last question, or 0 if there is none.
 */

/**
 * The backend's decision on a message that it has replaced or removed.
 * @typedef {object} Override
 * @property {Part[][]} withdrawnParts The parts of each earlier version, which no page may bring back.
 * @property {Message | undefined} replacement The backend's version, unless it has removed the message.
 */

/** The number of messages of the last turn that the processor gets before an event refers to an earlier one. */
const PRELOADED_MESSAGE_COUNT = 10;

/** The deltas that neither start nor end a tool call, so that the arguments of a call can move past them. */
const CONTENT_TYPES = ["TEXT_MESSAGE_CONTENT", "REASONING_MESSAGE_CONTENT", "TOOL_CALL_ARGS"];

/** The messages and responses of a chat. Messages are never modified, so a changed message is another object. */
export class Transcript {
  /** @type {Message[]} */
  messages = [];
  /** @type {Message[]} The messages and versions that have left the conversation. Some may have returned since. */
  removed = [];
  /** @type {Map<string, Message[]>} The entries of `removed` by their IDs, without consecutive duplicates. */
  #removedById = new Map();
  /** @type {Map<string, Override>} */
  overrides = new Map();
  /** @type {Map<string, Start>} */
  starts = new Map();
  /** @type {Map<string, {end: Link | undefined, status: Ending["status"]}>} The conversation at the end of each response. */
  #endings = new Map();
  /** The ID of the latest response, or an empty string. */
  latestId = "";
  /** The ID of the response in flight, or an empty string. */
  activeId = "";
  /** @type {string | undefined} The user of the latest request, if it was stored with one. */
  answerUser;
  /** The runs of the latest response. */
  openRuns = new OpenRuns();
  /** Whether an agent has replaced its answer during the latest response. */
  hasSnapshot = false;
  /** The number of JSON values that count against the chat's limit. */
  valueCount = 0;
  /** @type {Message[]} The messages that the latest response has replaced, if it is a regeneration. */
  regenerated = [];
  /** @type {Message[]} The same for the next response, whose request precedes its start. */
  #nextRegenerated = [];
  /** @type {Event | undefined} The latest end of a run in the latest response. */
  #terminal;
  /** @type {Link | undefined} The messages before those of the processor, which copies its whole list for each event. */
  #earlier;
  #processor = new StreamProcessor();
  /** @type {Map<string, number>} The index of the answer that last had each ID of `listIds`. */
  #indexes = new Map();
  /** @type {Map<string, Event>} The consecutive tool results of a request that have yet to be applied, by call ID. */
  #results = new Map();

  /** @param {Event[]} events */
  extend(events) {
    for (const event of moveEndsAfterRuns(coalesceDeltas(events))) this.#apply(event);
    this.#applyResults();
    this.messages = toArray(this.#collect());
  }

  /** The text of the first user message. */
  get title() {
    const parts = this.messages.find(({ role }) => role === "user")?.parts ?? [];
    return parts.flatMap((part) => (part.type === "text" ? [part.content] : [])).join(" ");
  }

  /** The latest version of each message by its ID, including the messages that have been removed. */
  get versions() {
    return indexById([...this.removed, ...this.messages]);
  }

  /** The messages and versions that are no longer in the conversation, oldest first. */
  get removedMessages() {
    return selectRemoved(this.removed, this.messages);
  }

  /**
   * Return the removed versions of a message, newest first.
   * @param {string} id
   */
  findRemoved(id) {
    return [...(this.#removedById.get(id) ?? [])].reverse();
  }

  /** @returns {Map<string, any>} The interrupts that wait for a page, by their IDs. */
  get interrupts() {
    return indexById(this.#terminal?.outcome?.interrupts ?? []);
  }

  /** The tool calls that wait for a page, by their IDs. */
  get pendingCalls() {
    const isFinished = !this.activeId && this.#terminal?.type === "RUN_FINISHED";
    return findUnansweredCalls(isFinished && this.#terminal?.outcome?.type !== "cancelled" ? this.messages : []);
  }

  /** Whether the latest answer is running, is complete or stopped, or has ended where its user may continue it. */
  get answerState() {
    if (this.activeId) return "running";
    if (!this.#terminal || this.#status === "stopped") return "complete";
    if (this.#status === "failed" || this.interrupts.size > 0 || this.pendingCalls.size > 0) return "unfinished";
    const parts = this.messages.slice(findAnswerStart(this.messages)).flatMap((message) => message.parts);
    const last = parts.filter((part) => ["text", "tool-result"].includes(part?.type)).at(-1);
    return last?.type === "tool-result" ? "unfinished" : "complete";
  }

  /** @returns {string | undefined} The text with which the latest response has failed. */
  get error() {
    return this.#terminal?.type === "RUN_ERROR" ? this.#terminal.message : undefined;
  }

  /** Return the conversation with what a regeneration has removed, if its response has failed without output. */
  planRestoration() {
    if (this.activeId || this.#status !== "failed") return undefined;
    const answerStart = findAnswerStart(this.messages);
    if (hasOutput(this.messages.slice(answerStart), "content")) return undefined;
    if (this.regenerated.every(isEmptyFailure)) return undefined;
    return appendRegenerated(this.messages.slice(0, answerStart), this.regenerated);
  }

  /**
   * Return the number of leading messages that a page already has, if its history is from the response `after`.
   * @param {Message[]} messages
   * @param {string} after
   */
  countUnchanged(messages, after) {
    const known = this.starts.get(after)?.messages ?? [];
    // That response may have changed the messages after its question.
    const limit = findAnswerStart(known);
    let count = 0;
    while (count < limit && isSame(known[count], messages[count])) count++;
    return count;
  }

  /**
   * Return the status of a response, and the messages that it has added or changed, if it has ended.
   * @param {string} responseId
   * @returns {Ending | undefined}
   */
  findAnswer(responseId) {
    const ending = this.#endings.get(responseId);
    if (!ending) return undefined;
    const before = indexById(this.starts.get(responseId)?.messages ?? []);
    const messages = toArray(ending.end).filter((message) => !isSame(message, before.get(message.id)));
    return { messages, status: ending.status };
  }

  /** @returns {Ending["status"]} */
  get #status() {
    if (this.#terminal?.type === "RUN_ERROR") return "failed";
    return this.#terminal?.outcome?.type === "cancelled" ? "stopped" : "finished";
  }

  /** @param {Event} event */
  #apply(event) {
    this.valueCount += countEventValues(event);
    if (event.type === "TOOL_CALL_RESULT" && !this.activeId) {
      this.#results.set(event.toolCallId, event);
      return;
    }
    this.#applyResults();
    const name = customName(event);
    if (name === RESPONSE_STARTED) {
      const end = this.#collect();
      this.starts.set(event.value, {
        get messages() {
          return toArray(end);
        },
        appendOffset: event.appendOffset,
        requestId: event.requestId ?? "",
      });
      // An update by the backend has no request.
      if ("requestId" in event) this.answerUser = event.user;
      this.regenerated = "requestId" in event ? this.#nextRegenerated : [];
      this.#nextRegenerated = [];
      this.latestId = event.value;
      this.activeId = event.value;
      this.openRuns = new OpenRuns();
      this.hasSnapshot = false;
      this.#terminal = undefined;
      this.#loadLastTurn(end);
    } else if (name === RESPONSE_ENDED) {
      if (event.value !== this.activeId) return;
      this.activeId = "";
      if (event.error) this.#terminal = { type: "RUN_ERROR", message: event.error };
      const end = this.#collect();
      this.#endings.set(event.value, { end, status: this.#status });
      this.#loadLastTurn(end);
    } else if (name === MESSAGES_REPLACED) {
      this.#replace(event.value);
    } else if (event.type === "MESSAGES_SNAPSHOT") {
      this.#applySnapshot(event);
    } else {
      if (TERMINAL_TYPES.includes(event.type)) this.#terminal = event;
      this.openRuns.observe(event);
      for (const id of listReferences(event)) this.#loadOwner(id);
      processEvent(this.#processor, event);
    }
  }

  /**
   * Apply a snapshot of all messages, which Python stores for an agent or for the official transport.
   * @param {Event} event
   */
  #applySnapshot(event) {
    const old = toArray(this.#collect());
    this.#earlier = undefined;
    this.#processor.setMessages(/** @type {UIMessage[]} */ (old));
    processEvent(this.#processor, event);
    const messages = toArray(this.#collect());
    const current = indexById(messages);
    for (const message of old) {
      if (!isSame(message, current.get(message.id))) this.#trackRemoval(message);
    }
    if (!this.activeId) this.#nextRegenerated = findRegenerated(old, messages, this.regenerated, "content");
    this.hasSnapshot = true;
    const answers = messages.slice(findAnswerStart(messages)).filter(({ role }) => role === "assistant");
    this.openRuns.messageId = answers.at(-1)?.id;
  }

  /** @param {{keep: number, add: (Message | string)[], approvals?: [string, boolean][], byBackend?: boolean}} change */
  #replace({ keep, add, approvals = [], byBackend }) {
    const end = this.#collect();
    const kept = findLink(end, (link) => link.keep <= keep && !isActivity(link.message));
    const old = toArray(end, kept);
    const replaced = indexById(old);
    const added = add.flatMap((item) => {
      if (typeof item !== "string") return item;
      return replaced.get(item) ?? this.#removedById.get(item)?.at(-1) ?? [];
    });
    const current = indexById(added);
    const removed = old.filter((message) => current.get(message.id) !== message);
    for (const message of removed) this.#trackRemoval(message);
    this.#nextRegenerated = findRegenerated(old, added, this.regenerated, "content");
    // If a model reuses an ID, a call in an earlier turn would stay approved, and would approve each later call.
    this.#loadLastTurn(this.#append(kept, added));
    for (const [id, isApproved] of approvals) {
      this.#loadOwner(id);
      this.#processor.addToolApprovalResponse(id, isApproved);
    }
    if (!byBackend) return;
    // The backend may have restored a message.
    for (const message of added) {
      const override = this.overrides.get(message.id);
      if (override) override.replacement ??= message;
    }
    for (const { id } of removed) {
      const withdrawnParts = this.findRemoved(id).map(({ parts }) => parts);
      this.overrides.set(id, { withdrawnParts, replacement: current.get(id) });
    }
  }

  /** @param {Message} message */
  #trackRemoval(message) {
    this.removed.push(message);
    const versions = this.#removedById.get(message.id) ?? [];
    if (versions.at(-1) !== message) versions.push(message);
    this.#removedById.set(message.id, versions);
  }

  /**
   * Give a new processor the newest messages after the last question. A response changes only that turn.
   * @param {Link | undefined} end
   */
  #loadLastTurn(end) {
    const start = end ? Math.max(end.answerStart, end.length - PRELOADED_MESSAGE_COUNT) : 0;
    this.#earlier = findLink(end, ({ length }) => length <= start);
    this.#processor = createProcessor(toArray(end, this.#earlier));
  }

  /**
   * Extend the processor's messages back to the one that has an ID, if it is in the last turn.
   * @param {string} id
   */
  #loadOwner(id) {
    const end = this.#earlier;
    const index = this.#indexes.get(id);
    if (!end || index === undefined || index < end.answerStart || index >= end.length) return;
    this.#earlier = findLink(end, ({ length }) => length <= index);
    const older = /** @type {UIMessage[]} */ (toArray(end, this.#earlier));
    this.#processor.setMessages([...older, ...this.#processor.getMessages()]);
  }

  /** Give each result to the last call with its ID, in one pass. A request can end many calls, in any turn. */
  #applyResults() {
    if (this.#results.size === 0) return;
    const events = [...this.#results.values()];
    const positions = new Map(events.map(({ toolCallId }, position) => [toolCallId, position]));
    this.#results.clear();
    const updated = [];
    let link = this.#collect();
    for (; link && positions.size > 0; link = link.previous) {
      const owned = [];
      for (const { id } of link.message.role === "user" ? [] : findParts([link.message], "tool-call")) {
        const position = positions.get(id);
        if (position !== undefined) owned.push(position);
        positions.delete(id);
      }
      owned.sort((first, second) => first - second);
      const results = owned.map((position) => events[position]);
      updated.push(withResults(link.message, results));
    }
    this.#loadLastTurn(this.#append(link, updated.reverse()));
  }

  #collect() {
    return this.#append(this.#earlier, this.#processor.getMessages().map(withoutCreatedAt));
  }

  /**
   * @param {Link | undefined} end
   * @param {Message[]} messages
   */
  #append(end, messages) {
    let link = end;
    for (const message of messages) {
      const index = link?.length ?? 0;
      const answerStart = message.role === "user" ? index + 1 : (link?.answerStart ?? 0);
      for (const id of listIds(message)) this.#indexes.set(id, index);
      const keep = (link?.keep ?? 0) + (isActivity(message) ? 0 : 1);
      link = { message, previous: link, length: index + 1, keep, answerStart };
    }
    return link;
  }
}

/**
 * Merge adjacent deltas, and the interleaved arguments of parallel calls. For each delta, the processor copies or
 * parses the whole text.
 * @param {Event[]} events
 */
function coalesceDeltas(events) {
  /** @type {Event[]} */
  const result = [];
  /** @type {Map<string, number>} The index in `result` of the latest arguments of each call. */
  const argumentIndexes = new Map();
  for (const event of events) {
    if (!CONTENT_TYPES.includes(event.type)) argumentIndexes.clear();
    const isArguments = event.type === "TOOL_CALL_ARGS";
    const index = (isArguments ? argumentIndexes.get(event.toolCallId) : undefined) ?? result.length - 1;
    const merged = mergeDeltas(result[index], event);
    if (merged) {
      result[index] = merged;
    } else {
      if (isArguments) argumentIndexes.set(event.toolCallId, result.length);
      result.push(event);
    }
  }
  return result;
}

/**
 * Yield the end of each response after the ends of its runs. Python stores them in the opposite order, in one append.
 * @param {Event[]} events
 */
function* moveEndsAfterRuns(events) {
  /** @type {Event[]} */
  const ends = [];
  for (const event of events) {
    if (!TERMINAL_TYPES.includes(event.type)) yield* ends.splice(0);
    if (customName(event) === RESPONSE_ENDED) ends.push(event);
    else yield event;
  }
  yield* ends;
}

/** @param {Message} message */
export function isActivity({ role }) {
  return role === "activity";
}

/** @param {Message} message */
function isEmptyFailure(message) {
  const hasFailed = message.role === "assistant" && message.metadata?.error !== undefined;
  return hasFailed && !hasOutput([message], "content");
}

/** @param {Message[]} messages */
function createProcessor(messages) {
  return new StreamProcessor({ initialMessages: /** @type {UIMessage[]} */ (messages) });
}

/**
 * @param {StreamProcessor} processor
 * @param {Event} event
 */
function processEvent(processor, event) {
  try {
    processor.processChunk(restoreInboundChunk(/** @type {any} */ ({ ...event })));
  } catch {
    // A malformed event must not make the chat unreadable.
    warn(`skipping a malformed ${event.type} event of a chat`);
  }
}

/**
 * @param {Message} message
 * @param {Event[]} results
 * @returns {Message}
 */
function withResults(message, results) {
  if (results.length === 0) return message;
  const processor = createProcessor([message]);
  for (const result of results) processEvent(processor, result);
  return processor.getMessages()[0];
}

/**
 * Return the IDs by which an event can refer to an answer: its own, and those of its calls, approvals and subagents.
 * @param {Message} message
 * @returns {string[]}
 */
function listIds(message) {
  if (message?.role === "user" || !Array.isArray(message?.parts)) return [];
  const ids = message.parts.flatMap((part) => {
    const nested = Array.isArray(part?.subagent?.messages) ? part.subagent.messages.flatMap(listIds) : [];
    return [part?.id, part?.approval?.id, part?.subagent?.id, ...nested];
  });
  return [message.id, ...ids].filter(Boolean);
}

/**
 * Return the IDs of the messages, calls and subagents that an event can change.
 * @param {Event} event
 * @returns {string[]}
 */
function listReferences(event) {
  const { messageId, parentMessageId, toolCallId, parentToolCallId, entityId, value, outcome } = event;
  const ids = [messageId, parentMessageId, toolCallId, parentToolCallId, entityId];
  ids.push(event.subagentRunId, event.parentSubagentRunId, value?.messageId, value?.toolCallId);
  if (Array.isArray(outcome?.interrupts)) {
    for (const interrupt of outcome.interrupts) ids.push(interrupt?.toolCallId);
  }
  return ids.filter(Boolean);
}

/**
 * Return the last link that matches.
 * @param {Link | undefined} end
 * @param {(link: Link) => boolean} matches
 */
function findLink(end, matches) {
  let link = end;
  while (link && !matches(link)) link = link.previous;
  return link;
}

/**
 * @param {Link | undefined} end
 * @param {Link} [earlier] The messages to omit.
 */
function toArray(end, earlier) {
  const messages = [];
  for (let link = end; link && link !== earlier; link = link.previous) messages.push(link.message);
  return messages.reverse();
}

/**
 * Return the index after the last question, or 0 if there is none.
 * @param {Message[]} messages
 */
export function findAnswerStart(messages) {
  let index = messages.length;
  while (index > 0 && messages[index - 1].role !== "user") index--;
  return index;
}

/**
 * @template {{id: string}} T
 * @param {T[]} items
 */
export function indexById(items) {
  return new Map(items.map((item) => [item.id, item]));
}

/**
 * @param {Message[]} messages
 * @param {string} type
 * @returns {any[]}
 */
export function findParts(messages, type) {
  return messages.flatMap(({ parts }) => parts.filter((part) => part?.type === type));
}

/**
 * Return the calls without a result by their IDs. If a model reuses an ID, a result belongs to the last call.
 * @param {Message[]} messages
 * @returns {Map<string, any>}
 */
export function findUnansweredCalls(messages) {
  const calls = [...indexById(findParts(messages, "tool-call")).values()];
  return indexById(calls.filter((call) => call.output === undefined && !isHostedCall(call)));
}

/**
 * Remove the time that the processor has taken from the clock.
 * @param {any} message
 */
function withoutCreatedAt(message) {
  if (!("createdAt" in message)) return message;
  const { createdAt, ...rest } = message;
  return rest;
}
