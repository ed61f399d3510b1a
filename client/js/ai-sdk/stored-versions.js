// What a page knows the backend to have stored, so that a request uploads nothing else.
//
// It records values instead of objects, because Vue and Svelte let an application modify a message in place.
import { isToolUIPart } from "ai";

/** @import { UIMessage, UIMessageChunk } from "ai" */

/**
 * The fields that the backend adds to the metadata of an answer.
 * @typedef {{responseId?: string, responseStatus?: "streaming" | "finished" | "stopped" | "failed"}} ResponseMetadata
 */

/** The backend drops all other fields from the parts of a page's message. That is not a change from elsewhere. */
const STORED_PART_FIELDS = ["type", "text", "mediaType", "filename", "url", "id", "data"];
const UNANSWERED_STATES = ["input-streaming", "input-available", "approval-requested"];

/**
 * Return a text that identifies the version of a message. An answer keeps its version while its response extends it.
 * @param {{role: string, parts: Record<string, unknown>[], metadata?: any}} message
 * @returns {string | undefined}
 */
export function versionOf({ role, parts, metadata }) {
  if (role === "assistant") return metadata?.responseId;
  const values = parts.map((part) => STORED_PART_FIELDS.map((name) => part[name]));
  return JSON.stringify([values, metadata]);
}

/** The stored versions of one chat's messages, including those that have left the conversation. */
export class StoredVersions {
  /** @type {Map<string, (string | undefined)[]>} The versions of each message, oldest first. */
  #versions = new Map();
  /** @type {Map<string, Map<string, string>>} The state of each answer's tool calls, by message ID and call ID. */
  #callStates = new Map();
  /** @type {Map<string, ResponseMetadata>} The backend's metadata of each answer, as the page last received it. */
  #metadata = new Map();

  /** @param {UIMessage} message The newest stored version of a message. */
  record(message) {
    const versions = this.#versions.get(message.id) ?? [];
    const version = versionOf(message);
    if (versions.at(-1) !== version) versions.push(version);
    this.#versions.set(message.id, versions);
    this.#callStates.set(message.id, listCallStates(message));
    if (message.role === "assistant") this.#recordMetadata(message.id, message.metadata);
  }

  /** @param {string} id A stored message whose content is unknown. */
  recordId(id) {
    if (!this.hasId(id)) this.#versions.set(id, []);
  }

  /**
   * Record a chunk of an answer. A result that comes from the backend is not a change by the page.
   * @param {string} answerId
   * @param {UIMessageChunk} chunk
   */
  recordChunk(answerId, chunk) {
    if ("toolCallId" in chunk) this.#callStates.get(answerId)?.set(chunk.toolCallId, chunk.type.replace("tool-", ""));
    if ("messageMetadata" in chunk) this.#recordMetadata(answerId, chunk.messageMetadata);
  }

  /**
   * @param {string} answerId
   * @param {unknown} metadata The metadata of a message, or the fields that a chunk changes.
   */
  #recordMetadata(answerId, metadata) {
    const update = /** @type {ResponseMetadata | undefined} */ (metadata);
    const { responseId, responseStatus } = { ...this.#metadata.get(answerId), ...update };
    this.#metadata.set(answerId, { responseId, responseStatus });
  }

  /** @param {string} answerId */
  findMetadata(answerId) {
    return this.#metadata.get(answerId);
  }

  /** @param {string} id */
  hasId(id) {
    return this.#versions.has(id);
  }

  /** @param {UIMessage} message */
  hasVersion(message) {
    return Boolean(this.#versions.get(message.id)?.includes(versionOf(message)));
  }

  /**
   * Return whether a message is the newest stored version, and has no tool result or approval that is not stored.
   * @param {UIMessage} message
   */
  isUnchanged(message) {
    if (this.#versions.get(message.id)?.at(-1) !== versionOf(message)) return false;
    const storedStates = this.#callStates.get(message.id);
    const states = [...listCallStates(message)];
    return states.every(([callId, state]) => UNANSWERED_STATES.includes(state) || state === storedStates?.get(callId));
  }
}

/**
 * Return the state of each tool call by its ID. If a model reuses an ID, the last call has it.
 * @param {UIMessage} message
 */
function listCallStates({ parts }) {
  return new Map(parts.filter(isToolUIPart).map(({ toolCallId, state }) => [toolCallId, state]));
}
