// The tool calls of an AI SDK answer that have no result. The AI SDK rejects a prompt that contains such a call.
import { INTERRUPTED_TOOL_TEXT, StepTracker } from "./ai-sdk/interruptions.js";

/** Follows the chunks of one answer. The AI SDK itself omits a call with incomplete input from a prompt. */
export class PendingToolCalls {
  /** @type {Set<string>} */
  #callIds = new Set();
  /** @type {Map<string, string>} */
  #callIdsByApproval = new Map();
  #step = new StepTracker();

  /** @param {any} chunk A UI message chunk. */
  observe(chunk) {
    if (typeof chunk?.type !== "string") return;
    this.#step.observe(chunk);
    switch (chunk.type) {
      case "tool-input-available":
        this.#callIds.add(chunk.toolCallId);
        break;
      case "tool-approval-request":
        // The call waits for the user, who can still answer. An error with an unanswered approval would be invalid.
        this.#callIds.delete(chunk.toolCallId);
        this.#callIdsByApproval.set(chunk.approvalId, chunk.toolCallId);
        break;
      case "tool-approval-response": {
        const callId = this.#callIdsByApproval.get(chunk.approvalId);
        if (callId && chunk.approved) this.#callIds.add(callId);
        break;
      }
      case "tool-output-available":
        if (!chunk.preliminary) this.#callIds.delete(chunk.toolCallId);
        break;
      case "tool-input-error":
      case "tool-output-error":
      case "tool-output-denied":
        this.#callIds.delete(chunk.toolCallId);
        break;
      case "reset-step":
        this.#callIds.clear();
        break;
    }
  }

  /** Return the chunks that mark the current step as interrupted, and end each call with an error. */
  toEndChunks() {
    const error = { type: "tool-output-error", errorText: INTERRUPTED_TOOL_TEXT };
    const errors = [...this.#callIds].map((toolCallId) => ({ ...error, toolCallId }));
    return [...this.#step.toMarkers(), ...errors];
  }
}
