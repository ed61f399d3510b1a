// Detection of a model stream that has ended early without an error. With some adapters, such as Anthropic's, `chat()`
// then ends without `RUN_FINISHED`, as it does after an abort.
import { TERMINAL_TYPES } from "../../tanstack/events.js";

/** The events that a `RUN_FINISHED` must follow. `chat()` sends `RUN_STARTED` only for its first model call. */
const OPENING_TYPES = ["RUN_STARTED", "TEXT_MESSAGE_START", "REASONING_START", "TOOL_CALL_START", "TOOL_CALL_RESULT"];

/**
 * Yield the events of an answer, and then throw if they have started a run and left it unfinished.
 * @param {AsyncIterable<any>} events
 * @param {AbortSignal} signal The signal of the model call.
 */
export async function* failIfRunIsTruncated(events, signal) {
  let hasRun = false;
  let isOpen = false;
  for await (const event of events) {
    hasRun ||= event?.type === "RUN_STARTED";
    if (OPENING_TYPES.includes(event?.type)) isOpen = true;
    if (TERMINAL_TYPES.includes(event?.type)) isOpen = false;
    yield event;
  }
  const isTruncated = hasRun && isOpen;
  if (!isTruncated || signal.aborted) return;
  throw new Error(
    "the provider's stream ended before the response was complete: it has no RUN_FINISHED; " +
      "if your source ends this way on purpose, set requireFinishReason: false",
  );
}
