// Detection of a model stream that has ended early without an error, as when a proxy outlives the model's server.
//
// The AI SDK ends such a stream with an ordinary finish chunk. The providers of version 7 give it the reason
// "interrupted". Those of version 6 give it "other", like a complete answer whose reason they do not know. That reason
// therefore proves a truncation only if the last step has left a part open.

const PART_START_TYPES = ["text-start", "reasoning-start", "tool-input-start"];
const PART_END_TYPES = ["text-end", "reasoning-end", "tool-input-available", "tool-input-error"];

/** Follows the chunks of one answer. */
export class TruncationDetector {
  /** @type {Set<string>} */
  #openPartIds = new Set();
  #isTruncated = false;
  /** Whether the source has itself reported an error or a stop. */
  #hasEndedEarly = false;

  /** @param {any} chunk A UI message chunk. */
  observe({ type, id, toolCallId, finishReason }) {
    if (PART_START_TYPES.includes(type)) this.#openPartIds.add(toolCallId ?? id);
    else if (PART_END_TYPES.includes(type)) this.#openPartIds.delete(toolCallId ?? id);
    else if (type === "start-step" || type === "reset-step") this.#openPartIds.clear();
    else if (type === "error" || type === "abort") this.#hasEndedEarly = true;
    else if (type === "finish") this.#isTruncated ||= this.#provesTruncation(finishReason);
  }

  /** Throw if the answer would look complete, but is truncated. Call this after the source has run its callbacks. */
  requireComplete() {
    if (!this.#isTruncated || this.#hasEndedEarly) return;
    throw new Error(
      "the provider's stream ended before the response was complete: it has no finish reason; " +
        "if your server never sends one, set requireFinishReason: false",
    );
  }

  /** @param {string | undefined} finishReason */
  #provesTruncation(finishReason) {
    return finishReason === "interrupted" || (finishReason === "other" && this.#openPartIds.size > 0);
  }
}

/**
 * Yield the chunks of an answer, and then throw if it is truncated.
 * @param {AsyncIterable<any>} chunks
 */
export async function* failIfTruncated(chunks) {
  const detector = new TruncationDetector();
  for await (const chunk of chunks) {
    detector.observe(chunk);
    yield chunk;
  }
  detector.requireComplete();
}
