// The assignment of a response's chunks to the parts that they change, by the rules of the AI SDK.
//
// The SDK clones the whole message after each chunk. To keep the cost linear, it gets one part at a time.
import { mergeDeltas } from "../chunk-batch.js";

/** @import { Chunk, Message, Part } from "./messages.js" */

/**
 * The input from which the SDK builds one part.
 * @typedef {object} Draft
 * @property {number} index The position in the message.
 * @property {Part} [part] The part before the first chunk.
 * @property {Chunk[]} chunks
 * @property {string} [callId]
 * @property {boolean} [isDynamic] Whether the part is a call of a dynamic tool.
 * @property {string} [approvalId]
 * @property {string} [dataKey]
 */

const MESSAGE_CHUNK_TYPES = ["start", "message-metadata", "finish", "abort", "error"];

export class PartRouter {
  /** @type {Draft[]} */
  drafts = [];
  /** @type {Chunk[]} The chunks that change the message, but none of its parts. */
  messageChunks = [];
  /** The index of the current step's first part. */
  #stepStart = 0;
  #messageId;
  /** @type {Map<string, Draft[]>} The calls with each ID, in order. Some providers reuse an ID in a later step. */
  #calls = new Map();
  /** @type {Map<string, Draft[]>} The calls that have had each approval ID. */
  #approvals = new Map();
  /** @type {Map<string, Draft>} The data parts, by type and ID. */
  #data = new Map();
  /** @type {Map<string, Draft>} The open text and reasoning parts, by type and ID. */
  #texts = new Map();
  /** @type {Map<string, {start: Chunk, text: string, draft: Draft}>} The calls that accept input deltas. */
  #inputs = new Map();

  /** @param {Message} message The message that the response extends. */
  constructor({ id, parts }) {
    this.#messageId = id;
    for (const part of parts) {
      const isDynamic = part.type === "dynamic-tool";
      const draft = "toolCallId" in part ? this.#createCall(part.toolCallId, isDynamic) : this.#createOther(part);
      draft.part = part;
      if (part.type === "step-start") this.#stepStart = this.drafts.length;
      if (part.approval) this.#setApproval(draft, part.approval.id);
    }
  }

  /**
   * Add a chunk. Return false if it refers to a missing part.
   * @param {Chunk} chunk
   */
  add(chunk) {
    if (chunk.type === "start-step") {
      this.#create().part = { type: "step-start" };
      this.#stepStart = this.drafts.length;
    } else if (chunk.type === "reset-step") {
      this.#truncate(this.#stepStart);
    } else if (MESSAGE_CHUNK_TYPES.includes(chunk.type)) {
      this.#addMessageChunk(chunk);
    } else if (chunk.type !== "finish-step") {
      const draft = this.#route(chunk);
      if (!draft) return false;
      // The SDK parses the whole input of a call after each delta.
      const merged = mergeDeltas(draft.chunks.at(-1), chunk);
      if (merged) draft.chunks.pop();
      draft.chunks.push(merged ?? chunk);
    }
    return true;
  }

  /** @param {Chunk} chunk */
  #addMessageChunk(chunk) {
    this.messageChunks.push(chunk);
    if (chunk.type !== "start" || (chunk.messageId ?? this.#messageId) === this.#messageId) return;
    // Another ID starts an empty message.
    this.#messageId = chunk.messageId;
    this.#truncate(0);
  }

  /**
   * Return the draft that a chunk changes. Create it if the chunk starts a part.
   * @param {Chunk} chunk
   * @returns {Draft | undefined}
   */
  #route(chunk) {
    const { type, toolCallId: id } = chunk;
    const [, kind, phase] = /^(text|reasoning)-(start|delta|end)$/.exec(type) ?? [];
    if (kind) return this.#routeText(`${kind} ${chunk.id}`, phase);
    switch (type) {
      case "tool-input-start": {
        const draft = this.#findOrCreateCall(id, Boolean(chunk.dynamic));
        this.#inputs.set(id, { start: chunk, text: "", draft });
        return draft;
      }
      case "tool-input-delta":
        return this.#routeInputDelta(chunk);
      case "tool-input-available":
        return this.#findOrCreateCall(id, Boolean(chunk.dynamic));
      case "tool-input-error":
        return this.#findStepCalls(id)[0] ?? this.#createCall(id, Boolean(chunk.dynamic));
      case "tool-approval-request": {
        const draft = this.#findCall(id);
        if (draft) this.#setApproval(draft, chunk.approvalId);
        return draft;
      }
      case "tool-approval-response":
        return this.#findApproval(chunk.approvalId);
      case "tool-output-available":
      case "tool-output-error":
      case "tool-output-denied":
        return this.#findCall(id);
      default:
        return this.#data.get(dataKeyOf(chunk)) ?? this.#createOther(chunk);
    }
  }

  /**
   * @param {string} key
   * @param {string} phase
   */
  #routeText(key, phase) {
    if (phase === "start") this.#texts.set(key, this.#create());
    const draft = this.#texts.get(key);
    if (phase === "end") this.#texts.delete(key);
    return draft;
  }

  /** @param {Chunk} chunk */
  #routeInputDelta(chunk) {
    const input = this.#inputs.get(chunk.toolCallId);
    if (!input) return undefined;
    const draft = this.#findOrCreateCall(chunk.toolCallId, Boolean(input.start.dynamic));
    if (draft !== input.draft) {
      // In a later step, the input continues in another part, which does not inherit the provider's fields.
      const { providerExecuted, providerMetadata, ...start } = input.start;
      draft.chunks.push(start, { ...chunk, inputTextDelta: input.text });
      input.draft = draft;
    }
    input.text += chunk.inputTextDelta;
    return draft;
  }

  /**
   * Return the calls with an ID in the current step. There can be a static and a dynamic one.
   * @param {string} id
   */
  #findStepCalls(id) {
    const calls = this.#calls.get(id) ?? [];
    let start = calls.length;
    while (start > 0 && calls[start - 1].index >= this.#stepStart) start--;
    return calls.slice(start);
  }

  /**
   * @param {string} id
   * @returns {Draft | undefined}
   */
  #findCall(id) {
    return this.#findStepCalls(id)[0] ?? this.#calls.get(id)?.at(-1);
  }

  /**
   * Return the first call that has an approval.
   * @param {string} id
   * @returns {Draft | undefined}
   */
  #findApproval(id) {
    const calls = (this.#approvals.get(id) ?? []).filter((call) => call.approvalId === id);
    return calls.sort((first, second) => first.index - second.index)[0];
  }

  /**
   * @param {string} id
   * @param {boolean} isDynamic
   */
  #findOrCreateCall(id, isDynamic) {
    return this.#findStepCalls(id).find((call) => call.isDynamic === isDynamic) ?? this.#createCall(id, isDynamic);
  }

  /**
   * @param {string} id
   * @param {boolean} isDynamic
   */
  #createCall(id, isDynamic) {
    const draft = this.#create();
    draft.callId = id;
    draft.isDynamic = isDynamic;
    addToGroup(this.#calls, id, draft);
    return draft;
  }

  /** @param {Chunk | Part} source */
  #createOther(source) {
    const draft = this.#create();
    const key = dataKeyOf(source);
    if (key && !this.#data.has(key)) {
      draft.dataKey = key;
      this.#data.set(key, draft);
    }
    return draft;
  }

  #create() {
    /** @type {Draft} */
    const draft = { index: this.drafts.length, chunks: [] };
    this.drafts.push(draft);
    return draft;
  }

  /**
   * @param {Draft} draft
   * @param {string} id
   */
  #setApproval(draft, id) {
    draft.approvalId = id;
    addToGroup(this.#approvals, id, draft);
  }

  /**
   * Remove the parts from an index on, and close the open ones.
   * @param {number} index
   */
  #truncate(index) {
    for (const draft of this.drafts.splice(index)) {
      draft.approvalId = undefined;
      if (draft.callId !== undefined) this.#calls.get(draft.callId)?.pop();
      if (draft.dataKey !== undefined) this.#data.delete(draft.dataKey);
    }
    this.#stepStart = index;
    this.#texts.clear();
    this.#inputs.clear();
  }
}

/**
 * Return the key by which a data part is updated, or an empty string if it cannot be.
 * @param {Chunk | Part} source
 */
function dataKeyOf({ type, id }) {
  return String(type).startsWith("data-") && id != null ? JSON.stringify([type, id]) : "";
}

/**
 * @param {Map<string, Draft[]>} groups
 * @param {string} key
 * @param {Draft} draft
 */
function addToGroup(groups, key, draft) {
  const group = groups.get(key) ?? [];
  group.push(draft);
  groups.set(key, group);
}
