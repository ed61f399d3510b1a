// Detection of a source that has ended early without an error, as when a proxy outlives the server behind it.
//
// A relayed stream then ends within a step. The AI SDK ends a truncated model stream with an ordinary finish chunk. The
// providers of version 7 give it the reason "interrupted". Those of version 6 give it "other", which version 7 uses
// only for a complete answer. Unless the version is known to be 6, "other" therefore counts only if a part is open.

const PART_START_TYPES = ["text-start", "reasoning-start", "tool-input-start"];
const PART_END_TYPES = ["text-end", "reasoning-end", "tool-input-available", "tool-input-error"];

/** Follows the chunks of one answer. */
export class TruncationDetector {
  /** @type {Set<string>} */
  #openPartIds = new Set();
  #hasStartedStep = false;
  #isStepOpen = false;
  #lacksFinishReason = false;
  /** Whether the source has itself reported an error or a stop. */
  #hasEndedEarly = false;
  #isVersion6;

  /** @param {{isVersion6?: boolean}} [source] Whether the chunks are known to come from AI SDK 6. */
  constructor({ isVersion6 = false } = {}) {
    this.#isVersion6 = isVersion6;
  }

  /** @param {any} chunk A UI message chunk. */
  observe({ type, id, toolCallId, finishReason }) {
    if (PART_START_TYPES.includes(type)) {
      this.#openPartIds.add(toolCallId ?? id);
    } else if (PART_END_TYPES.includes(type)) {
      this.#openPartIds.delete(toolCallId ?? id);
    } else if (type === "start-step") {
      this.#openPartIds.clear();
      this.#hasStartedStep = true;
      this.#isStepOpen = true;
    } else if (type === "reset-step") {
      this.#openPartIds.clear();
    } else if (type === "finish-step") {
      this.#isStepOpen = false;
    } else if (type === "finish") {
      this.#isStepOpen = false;
      this.#lacksFinishReason ||= this.#indicatesTruncation(finishReason);
    } else if (type === "error" || type === "abort") {
      this.#hasEndedEarly = true;
    }
  }

  /** Throw if the answer would look complete, but is truncated. Call this after the source has run its callbacks. */
  requireComplete() {
    if (this.#hasEndedEarly) return;
    if (this.#lacksFinishReason) {
      throw new Error(
        "the provider's stream ended before the response was complete: it has no known finish reason; " +
          "if your server never sends one, set requireFinishReason: false",
      );
    }
    if (this.#isStepOpen) {
      throw new Error(
        "the source ended before the response was complete: its last step has no finish-step; " +
          "if it ends this way on purpose, set requireFinishReason: false",
      );
    }
  }

  /** @param {string | undefined} finishReason */
  #indicatesTruncation(finishReason) {
    if (finishReason !== "other") return finishReason === "interrupted";
    return this.#hasStartedStep && (this.#isVersion6 || this.#openPartIds.size > 0);
  }
}

/**
 * Yield the chunks of an answer, and then throw if it is truncated.
 * @param {AsyncIterable<any>} chunks
 * @param {AbortSignal} signal The signal of the model call.
 */
export async function* failIfTruncated(chunks, signal) {
  const detector = new TruncationDetector();
  for await (const chunk of chunks) {
    detector.observe(chunk);
    yield chunk;
  }
  if (!signal.aborted) detector.requireComplete();
}
