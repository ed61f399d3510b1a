// The tool calls that a chunk may refer to. The AI SDK stops reading a response at a chunk that refers to any other.

/** @import { Chunk, Part } from "./messages.js" */

export class CallTracker {
  /** @type {{id: string, approvalId?: string}[]} */
  #calls = [];
  /** The index in `#calls` of the current step's first call. */
  #stepStart = 0;
  /** @type {Set<string>} The calls that accept input deltas. */
  #streamedIds = new Set();

  /** @param {Part[]} parts The parts of the message that the response extends. */
  constructor(parts) {
    for (const part of parts) {
      if (part.type === "step-start") this.#stepStart = this.#calls.length;
      if ("toolCallId" in part) this.#calls.push({ id: part.toolCallId, approvalId: part.approval?.id });
    }
  }

  /**
   * Track a chunk. Return false if it refers to a missing call.
   * @param {Chunk} chunk
   */
  accept({ type, toolCallId: id, approvalId }) {
    switch (type) {
      case "start-step":
        this.#stepStart = this.#calls.length;
        return true;
      case "reset-step":
        this.#calls.length = this.#stepStart;
        this.#streamedIds.clear();
        return true;
      case "tool-input-start":
      case "tool-input-available":
      case "tool-input-error":
        if (type === "tool-input-start") this.#streamedIds.add(id);
        if (!this.#calls.slice(this.#stepStart).some((call) => call.id === id)) this.#calls.push({ id });
        return true;
      case "tool-input-delta":
        return this.#streamedIds.has(id);
      case "tool-approval-request": {
        const latest = this.#calls.filter((call) => call.id === id).at(-1);
        if (latest) latest.approvalId = approvalId;
        return latest !== undefined;
      }
      case "tool-approval-response":
        return this.#calls.some((call) => call.approvalId === approvalId);
      case "tool-output-available":
      case "tool-output-error":
      case "tool-output-denied":
        return this.#calls.some((call) => call.id === id);
      default:
        return true;
    }
  }
}
