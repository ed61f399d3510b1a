/**
 * AG-UI events, including those that the chat backends add for TanStack AI.
 *
 * An edit or a regeneration keeps a number of messages, so the builder must count messages as the backends do.
 */

import { describeError, isText, nameSpeaker, toArray } from "./parts.js";

/** @import { Label, Part, PartList } from "./parts.js" */

const RESPONSE_STARTED = "durable-streams.response-started";
const RESPONSE_ENDED = "durable-streams.response-ended";
const MESSAGES_REPLACED = "durable-streams.messages-replaced";

/** The parts of one message, or of a subagent within its `owner`. */
class Message {
  /** @type {Part[]} */
  parts = [];
  role = "assistant";
  isRemoved = false;
  #list;
  #owner;
  #lastTextId;

  /**
   * @param {PartList} list
   * @param {Message} [owner]
   */
  constructor(list, owner) {
    this.#list = list;
    this.#owner = owner;
  }

  get isAnswer() {
    return isAnswerRole(this.role);
  }

  /**
   * @param {Label} label
   * @returns {Part}
   */
  addPart(label) {
    const title = label === "Text" ? nameSpeaker(this.role) : label;
    const part = this.#owner?.addPart(label) ?? this.#list.add(label, title);
    this.parts.push(part);
    return part;
  }

  /** Extend the last part if it is the text with this ID, or else begin a part. */
  appendText(id, text) {
    if (!isText(text)) return;
    const last = this.parts.at(-1);
    const part = last?.label === "Text" && id === this.#lastTextId ? last : this.addPart("Text");
    this.#lastTextId = id;
    part.append(text);
  }

  remove() {
    this.isRemoved = true;
    for (const part of this.parts) this.#list.remove(part);
  }

  restore() {
    this.isRemoved = false;
    for (const part of this.parts) this.#list.insert(part);
  }
}

/** A builder that applies AG-UI events to a list of parts. */
export class AgUiBuilder {
  #parts;
  /** @type {Message[]} The conversation. */
  #messages = [];
  /** @type {Map<unknown, Message>} The latest version of each message, even if it has been removed. */
  #messagesById = new Map();
  /** @type {Map<unknown, Message>} */
  #subagents = new Map();
  /** @type {Map<unknown, {message: Message, part: Part, isOpen: boolean}>} */
  #calls = new Map();
  /** @type {Map<unknown, Part>} */
  #reasoningParts = new Map();
  /** The latest ID for each type of `_CHUNK` event. Only the first event of a part needs one. */
  #chunkIds = new Map();
  #runIds = new Set();
  /** @type {?Message} The latest assistant message of the current run. */
  #answer = null;
  /** Whether the answer was created for reasoning or a tool call, and takes the next message ID. */
  #isAnswerUnnamed = false;
  /** Whether a chat backend writes the stream. In any other stream, each run may use the same IDs. */
  #isChat = false;
  /** @type {?Part} The error of the latest response, if its backend died before the run began. It has no message. */
  #responseError = null;

  /** @param {PartList} parts */
  constructor(parts) {
    this.#parts = parts;
  }

  /** Apply an event. Ignore a chunk of another format. */
  apply(event) {
    switch (event.type) {
      case "RUN_STARTED":
        return this.#startRun(event);
      case "RUN_ERROR":
        this.#findMessage(event).addPart("Error").append(describeError(event));
        return this.#endRun(event);
      case "RUN_FINISHED":
        return this.#endRun(event);
      case "TEXT_MESSAGE_START":
      case "TEXT_MESSAGE_CONTENT":
      case "TEXT_MESSAGE_CHUNK":
        return this.#applyText(event);
      case "REASONING_MESSAGE_CONTENT":
      case "REASONING_MESSAGE_CHUNK":
        return this.#applyReasoning(event);
      case "TOOL_CALL_START":
      case "TOOL_CALL_ARGS":
      case "TOOL_CALL_CHUNK":
        return this.#applyCall(event);
      case "TOOL_CALL_END":
        return this.#endCall(event);
      case "SUBAGENT_STARTED":
      case "REASONING_ENCRYPTED_VALUE":
        this.#findMessage(event); // These events have no text, but can begin a message.
        return;
      case "MESSAGES_SNAPSHOT":
        return this.#applySnapshot(toArray(event.messages));
      case "CUSTOM":
        return this.#applyCustom(event);
    }
  }

  #startRun({ runId }) {
    if (!this.#isChat) {
      this.#messagesById.clear();
      this.#calls.clear();
      this.#forgetAnswer();
    }
    this.#runIds.add(runId);
  }

  #endRun({ runId }) {
    if (runId === undefined) this.#runIds.clear();
    this.#runIds.delete(runId);
    if (this.#runIds.size > 0) return;
    const answer = this.#answer;
    if (answer?.parts.length && answer.parts.every((part) => part.label === "Text" && !part.text.trim())) {
      answer.remove();
      this.#messages.splice(this.#messages.lastIndexOf(answer), 1);
    }
    this.#forgetAnswer();
  }

  #forgetAnswer() {
    this.#answer = null;
    this.#isAnswerUnnamed = false;
    this.#reasoningParts.clear();
    this.#subagents.clear();
  }

  #applyText(event) {
    const id = this.#resolveId(event, event.messageId);
    this.#findMessage(event, id).appendText(id, event.delta);
  }

  #applyReasoning(event) {
    const id = this.#resolveId(event, event.messageId);
    const part = this.#reasoningParts.get(id) ?? this.#findMessage(event).addPart("Reasoning");
    this.#reasoningParts.set(id, part);
    part.append(event.delta);
  }

  #applyCall(event) {
    const id = this.#resolveId(event, event.toolCallId);
    let call = this.#calls.get(id);
    if (!call || event.type === "TOOL_CALL_START") {
      const message = this.#findMessage(event, event.parentMessageId);
      // A model can reuse the ID of a call in another message.
      if (!call || call.message !== message) call = this.#addCall(message, id);
    }
    if (call.isOpen) call.part.append(event.delta);
  }

  #endCall(event) {
    const call = this.#calls.get(event.toolCallId);
    if (!call?.isOpen) return;
    call.isOpen = false;
    const { args, input } = { ...event.metadata?.tanstack, ...event };
    call.part.replace(args);
    const inputJson = JSON.stringify(input);
    if (!isSameJson(inputJson, call.part.text)) call.part.replace(inputJson);
  }

  #addCall(message, id) {
    const call = { message, part: message.addPart("Tool input"), isOpen: true };
    this.#calls.set(id, call);
    return call;
  }

  #resolveId({ type }, id) {
    if (id !== undefined) this.#chunkIds.set(type, id);
    return this.#chunkIds.get(type);
  }

  /** Return the message with this ID, or without an ID the answer of the run. Create it if necessary. */
  #findMessage(event, id) {
    const { subagentRunId, role } = event;
    if (subagentRunId) {
      const subagent = this.#subagents.get(subagentRunId) ?? new Message(this.#parts, this.#findMessage({}));
      this.#subagents.set(subagentRunId, subagent);
      return subagent;
    }
    const known = id ? this.#messagesById.get(id) : this.#answer;
    if (known && !known.isRemoved) {
      if (known.isAnswer) this.#answer ??= known;
      return known;
    }
    if (!isAnswerRole(role)) return this.#addMessage(id, role);
    if (this.#answer && this.#isAnswerUnnamed) this.#messagesById.set(id, this.#answer);
    else this.#answer = this.#addMessage(id, role);
    this.#isAnswerUnnamed = !id;
    return this.#answer;
  }

  #addMessage(id, role) {
    const message = new Message(this.#parts);
    message.role = role;
    this.#messages.push(message);
    this.#messagesById.set(id, message);
    return message;
  }

  #applyCustom({ name, value, error }) {
    if (name === RESPONSE_STARTED) {
      this.#isChat = true;
      if (this.#responseError) this.#parts.remove(this.#responseError);
    } else if (name === RESPONSE_ENDED && isText(error)) {
      const part = this.#parts.add("Error");
      part.append(error);
      this.#responseError = part;
    } else if (name === MESSAGES_REPLACED && Number.isInteger(value?.keep)) {
      this.#replaceMessages(value.keep, toArray(value.add));
    }
  }

  /** Replace the messages after the first `keep`. An item is a message, or the ID of one that was stored before. */
  #replaceMessages(keep, items) {
    this.#truncate(keep);
    for (const item of items) {
      const known = this.#messagesById.get(item);
      if (known) {
        known.restore();
        this.#messages.push(known);
      } else if (typeof item === "object" && item.role !== "activity") {
        this.#addContent(this.#addMessage(item.id, item.role), item);
      }
    }
  }

  /** Replace all messages. AG-UI has separate ones for reasoning, tool results and subagents, which do not count. */
  #applySnapshot(sources) {
    this.#truncate(0);
    for (const source of sources) {
      if (source.role === "activity" || source.role === "tool") continue;
      const last = this.#messages.at(-1);
      const isAfterReasoning = last?.parts.length && last.parts.every((part) => part.label === "Reasoning");
      const isMerged = last && (source.subagentRunId || (isAnswerRole(source.role) && isAfterReasoning));
      const message = isMerged ? last : this.#addMessage(source.id, source.role);
      this.#messagesById.set(source.id, message);
      this.#addContent(message, source);
    }
  }

  #truncate(count) {
    for (const message of this.#messages.splice(count)) message.remove();
    this.#forgetAnswer();
  }

  /** Add the content of a whole message, in the format of TanStack AI or of AG-UI. */
  #addContent(message, source) {
    for (const part of listParts(source)) {
      const text = part.content ?? part.text;
      if (part.type === "text") {
        message.appendText(source.id, text);
      } else if (part.type === "thinking") {
        message.addPart("Reasoning").append(text);
      } else if (part.type === "tool-call") {
        const call = this.#addCall(message, part.id);
        call.part.append(part.arguments);
        call.isOpen = false;
      }
    }
  }
}

/** Compare two JSON texts after rounding, because a backend may have rounded the numbers of a call's final input. */
function isSameJson(first, second) {
  try {
    return JSON.stringify(JSON.parse(first)) === JSON.stringify(JSON.parse(second));
  } catch {
    return false;
  }
}

function isAnswerRole(role) {
  return !["user", "system", "developer"].includes(role);
}

/** Return the parts of a message in the format of TanStack AI, with those of its subagents. */
function listParts({ role, parts, content, toolCalls }) {
  if (parts) {
    const listNestedParts = (part) => toArray(part.subagent?.messages).flatMap((nested) => toArray(nested.parts));
    return toArray(parts).flatMap((part) => [part, ...listNestedParts(part)]);
  }
  const type = role === "reasoning" ? "thinking" : "text";
  const calls = toArray(toolCalls).map(({ id, function: fields }) => ({ ...fields, type: "tool-call", id }));
  return [...(isText(content) ? [{ type, content }] : toArray(content)), ...calls];
}
