// Conversion between the messages of the AI SDK and the chunks that build them, without I/O.
import { asSchema, readUIMessageStream, uiMessageChunkSchema } from "ai";
import { copyJson } from "../chats/json.js";
import { createThrottledWarn } from "../warnings.js";
import { INTERRUPTED_TOOL_TEXT, isTool, isUnfinishedTool, StepTracker } from "./interruptions.js";
import { PartRouter } from "./part-router.js";
import { isTransient, progressKeyOf } from "./progress.js";

/** @typedef {Record<string, any>} Chunk */
/** @typedef {Record<string, any>} Part */
/** @typedef {{id: string, role: string, metadata?: any, parts: Part[]}} Message */

/** @type {Map<string, string>} A message's `responseStatus`, for each type of chunk that ends a response. */
export const TERMINAL_STATUSES = new Map([
  ["finish", "finished"],
  ["abort", "stopped"],
  ["error", "failed"],
]);
export const ABORT_CHUNK = { type: "abort" };
/** Pages get this text for every failure, because exceptions can contain secrets. */
export const ERROR_CHUNK = { type: "error", errorText: "The answer was interrupted." };
/** The SDK shows a new step only with the next change, which this chunk causes. */
const PUBLISH_CHUNK = { type: "message-metadata", messageMetadata: {} };
/** The field that holds the text, for each type of delta. */
const DELTA_FIELDS = new Map([
  ["text-delta", "delta"],
  ["reasoning-delta", "delta"],
  ["tool-input-delta", "inputTextDelta"],
]);

const warn = createThrottledWarn();

/** @param {Part} part */
export const toolNameOf = (part) => (part.type === "dynamic-tool" ? part.toolName : part.type.slice("tool-".length));
/** @param {Message} message */
export const startChunk = (message) => ({ type: "start", messageId: message.id, messageMetadata: message.metadata });

/**
 * Return whether a chunk is a delta without further fields.
 * @param {Chunk} chunk
 */
export function isPlainDelta(chunk) {
  const field = DELTA_FIELDS.get(chunk.type);
  const hasId = typeof (chunk.id ?? chunk.toolCallId) === "string";
  return field !== undefined && hasId && typeof chunk[field] === "string" && Object.keys(chunk).length === 3;
}

/**
 * Return whether the installed version of the AI SDK accepts a chunk.
 * @param {unknown} chunk
 */
export async function isValidChunk(chunk) {
  const result = await asSchema(uiMessageChunkSchema).validate?.(chunk);
  return Boolean(result?.success);
}

/**
 * Return the last chunks of a response that ends with a `finish`, `abort` or `error` chunk.
 * @param {Chunk} terminal
 * @returns {Chunk[]}
 */
export function endChunks(terminal) {
  const status = {
    type: "message-metadata",
    messageMetadata: { responseStatus: TERMINAL_STATUSES.get(terminal.type) },
  };
  if (terminal.type === "finish") return [status, terminal];
  // If the last step had tool results, `sendAutomaticallyWhen` would restart the response, so an empty step follows.
  // A page publishes that step only with its next update, which the repeated status causes.
  return [status, { type: "start-step" }, status, terminal];
}

/**
 * The chunks of one response, and the assistant message that the AI SDK builds from them.
 *
 * Unlike the AI SDK, it continues after a chunk that refers to a missing part: a text or reasoning delta starts that
 * part, and any other chunk is skipped.
 */
export class MessageBuilder {
  /** @type {Map<string, Chunk>} The chunks that would end the open text and reasoning parts. */
  #textEnds = new Map();
  /** @type {Map<string, Chunk>} The progress updates of the current step in `#router`, by key. */
  #progress = new Map();
  #step = new StepTracker();
  #router;
  hasProgress = false;
  /** @type {Chunk | undefined} The chunk that has ended the response. */
  terminal;

  /** @param {Message} message The message that the response extends. */
  constructor(message) {
    this.initial = message;
    this.#router = new PartRouter(message);
  }

  /**
   * Add stored chunks, and return the chunks that bring a page to the same state.
   *
   * Neither a stop request nor a lease knows which parts are open when it ends a response. The chunks that end those
   * parts are therefore inserted here.
   * @param {Chunk[]} chunks
   * @param {boolean} isLast Whether the response's stream has ended.
   * @returns {Promise<Chunk[]>}
   */
  async feed(chunks, isLast) {
    const added = [];
    for (const stored of chunks) {
      const isInterruption = ["stopped", "failed"].includes(stored.messageMetadata?.responseStatus);
      const prerequisites = isInterruption ? await this.#endOpenParts() : this.#startMissingText(stored);
      for (const chunk of [...prerequisites, stored]) {
        if (!this.#route(chunk)) {
          warn(`skipping a malformed ${chunk.type} chunk of message ${JSON.stringify(this.initial.id)}`);
          continue;
        }
        added.push(chunk);
        this.#observe(chunk);
      }
    }
    if (isLast && !this.terminal) added.push(...(await this.feed(endChunks(ABORT_CHUNK), false)));
    return added;
  }

  /** Return the message. */
  async build() {
    const empty = { ...this.initial, parts: [] };
    const parts = [];
    // More chunks can arrive while the SDK works.
    const drafts = this.#router.drafts.map(({ part, chunks }) => ({ part, chunks: structuredClone(chunks) }));
    const built = await this.#applyChunks(empty, structuredClone([...this.#router.messageChunks, PUBLISH_CHUNK]));
    for (const { part, chunks } of drafts) {
      const draft = { id: empty.id, role: "assistant", parts: part ? [part] : [] };
      parts.push(...(await this.#applyChunks(draft, chunks)).parts);
    }
    /** @type {Message} */
    const message = copyJson({ ...built, parts });
    if (this.terminal) message.metadata.responseStatus = TERMINAL_STATUSES.get(this.terminal.type);
    // The versions of the SDK differ in when they set `rawInput`, and a replay cannot restore it.
    for (const part of message.parts.filter(isTool)) {
      if (part.state === "output-error" && "rawInput" in part) part.input ??= part.rawInput;
      delete part.rawInput;
    }
    return message;
  }

  /**
   * Return the message that the SDK builds from another one and from chunks, which it may modify.
   * @param {Message} message
   * @param {Chunk[]} chunks
   * @returns {Promise<Message>}
   */
  async #applyChunks(message, chunks) {
    if (chunks.length === 0) return message;
    const stream = new ReadableStream({
      pull(controller) {
        for (const chunk of chunks) controller.enqueue(chunk);
        controller.close();
      },
    });
    /** @type {any} */
    let latest = structuredClone(message);
    const onError = (/** @type {any} */ error) => {
      // The SDK also reports the error chunk of a failed response here.
      if (error.message === (this.terminal?.errorText ?? "")) return;
      warn(`skipping chunks of the message ${JSON.stringify(this.initial.id)}: ${error.message}`);
    };
    for await (const snapshot of readUIMessageStream({ message: latest, stream, onError })) latest = snapshot;
    return latest;
  }

  /**
   * @param {Chunk} chunk
   * @returns {Chunk[]}
   */
  #startMissingText({ type, id }) {
    const [, kind] = /^(text|reasoning)-delta$/.exec(type) ?? [];
    return kind && !this.#textEnds.has(`${kind} ${id}`) ? [{ type: `${kind}-start`, id }] : [];
  }

  /**
   * Add a chunk to its part. Return false if that part is missing.
   * @param {Chunk} chunk
   */
  #route(chunk) {
    const key = progressKeyOf(chunk);
    const copy = { ...chunk };
    if (key === undefined) return this.#router.add(copy);
    const replaced = this.#progress.get(key);
    if (replaced) {
      Object.assign(replaced, chunk.type.startsWith("data-") ? { data: chunk.data } : chunk);
    } else if (!isTransient(chunk)) {
      if (!this.#router.add(copy)) return false;
      this.#progress.set(key, copy);
    }
    this.hasProgress = true;
    return true;
  }

  /** @param {Chunk} chunk */
  #observe(chunk) {
    const [, kind, phase] = /^(text|reasoning)-(start|end)$/.exec(chunk.type) ?? [];
    if (phase === "start") this.#textEnds.set(`${kind} ${chunk.id}`, { type: `${kind}-end`, id: chunk.id });
    if (phase === "end") this.#textEnds.delete(`${kind} ${chunk.id}`);
    if (chunk.type === "reset-step") this.#textEnds.clear();
    if (TERMINAL_STATUSES.has(chunk.type)) this.terminal = chunk;
    if (chunk.type === "start-step" || chunk.type === "reset-step") this.#progress.clear();
    this.#step.observe(chunk);
  }

  async #endOpenParts() {
    const { parts } = await this.build();
    const chunks = [...this.#textEnds.values(), ...this.#step.toMarkers()];
    const stepStart = parts.map((part) => part.type).lastIndexOf("step-start");
    for (const [index, part] of parts.entries()) {
      if (!isUnfinishedTool(part)) continue;
      // Discard the partial input that the page has parsed.
      if (part.state === "input-streaming" && index > stepStart) {
        chunks.push({ type: "tool-input-start", ...callFields(part) });
      }
      chunks.push({ type: "tool-output-error", toolCallId: part.toolCallId, errorText: INTERRUPTED_TOOL_TEXT });
    }
    return chunks;
  }
}

/**
 * Return the chunks that rebuild an assistant message. On a page, it replaces the message that has the same ID.
 * @param {Message} message
 * @returns {Promise<Chunk[]>}
 */
export async function replayChunks(message) {
  // Version 6 has no such chunk.
  const canAnswerApprovals = await isValidChunk({ type: "tool-approval-response", approvalId: "id", approved: true });
  const chunks = message.parts.flatMap((part, index) => {
    if (part.type === "text" || part.type === "reasoning") return replayText(part, part.id ?? `replay-${index}`);
    if (isTool(part)) return replayTool(part, canAnswerApprovals);
    return [part.type === "step-start" ? { type: "start-step" } : part];
  });
  return [startChunk(message), ...chunks, PUBLISH_CHUNK];
}

/**
 * @param {Part} part
 * @param {string} id
 */
function replayText({ type, text, state, providerMetadata, citations }, id) {
  /** @type {Chunk[]} */
  const chunks = [
    { type: `${type}-start`, id, providerMetadata },
    { type: `${type}-delta`, id, delta: text },
  ];
  if (state !== "streaming") chunks.push({ type: `${type}-end`, id, citations });
  return chunks;
}

/**
 * @param {Part} part
 * @param {boolean} canAnswerApprovals
 */
function replayTool(part, canAnswerApprovals) {
  const { state, toolCallId, input, output, errorText, preliminary } = part;
  /** @type {Chunk[]} */
  const chunks = [];
  if (state === "input-available" || state === "approval-requested") {
    chunks.push({ type: "tool-input-available", ...callFields(part), input: input ?? null });
  } else {
    // `tool-input-available` would make the page execute the tool again.
    chunks.push({ type: "tool-input-start", ...callFields(part) });
    if ("input" in part) chunks.push({ type: "tool-input-delta", toolCallId, inputTextDelta: JSON.stringify(input) });
  }
  if (part.approval) {
    const { id: approvalId, approved, reason, descriptor, requestReason } = part.approval;
    const { inputSchemaInput, isAutomatic, signature } = part.approval;
    const fields = { approvalDescriptor: descriptor, reason: requestReason, inputSchemaInput, isAutomatic, signature };
    chunks.push({ type: "tool-approval-request", toolCallId, approvalId, ...fields });
    if (approved !== undefined && canAnswerApprovals) {
      chunks.push({ type: "tool-approval-response", approvalId, approved, reason });
    }
  }
  if (state.startsWith("output-")) {
    const providerMetadata = part.resultProviderMetadata;
    chunks.push({ type: `tool-${state}`, toolCallId, output, errorText, preliminary, providerMetadata });
  }
  return chunks;
}

/** @param {Part} part */
function callFields(part) {
  const { toolCallId, title, toolMetadata, providerExecuted, callProviderMetadata: providerMetadata } = part;
  const dynamic = part.type === "dynamic-tool" || undefined;
  return { toolCallId, toolName: toolNameOf(part), title, toolMetadata, providerExecuted, providerMetadata, dynamic };
}
