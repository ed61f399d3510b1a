// The state of a job, for `followJob`.

/** @import { StreamEvent } from "./stream.js" */

/**
 * The status and the output of a job. It is `interrupted` while it waits for a retry.
 * @typedef {object} JobState
 * @property {"pending" | "running" | "interrupted" | "completed" | "failed" | "cancelled"} status
 * @property {number} attempt The number of the latest attempt, or 0 before the first one.
 * @property {unknown[]} messages The output of the latest attempt that has started.
 * @property {string} offset The offset up to which the stream has been read.
 */

/**
 * @typedef {object} FollowJobOptions
 * @property {JobState} [resume] A state that an earlier call has yielded. The default is the start of the stream.
 * @property {AbortSignal} [signal] Ends the iteration.
 */

/**
 * Yield the state of a job after each event of its stream. See docs/reference/http.md#job-streams.
 * @param {AsyncIterable<StreamEvent>} events
 * @param {JobState} state
 * @returns {AsyncGenerator<JobState, void, void>}
 */
export async function* toJobStates(events, state = { status: "pending", attempt: 0, messages: [], offset: "-1" }) {
  for await (const event of events) {
    if (event.type === "closed") {
      if (state.status !== "completed" && state.status !== "failed") yield { ...state, status: "cancelled" };
      return;
    }
    if (event.type !== "data") continue;
    if (!Array.isArray(event.data)) throw new TypeError(`cannot follow the job ${event.path}: it is not a JSON stream`);
    state = { ...state, messages: [...state.messages], offset: event.offset };
    for (const message of /** @type {any[]} */ (event.data)) {
      if (message?.$attempt === undefined) {
        state.messages.push(message);
      } else if (message.status === undefined) {
        state.messages.push(message.output);
      } else {
        state.status = message.status;
        state.attempt = message.$attempt;
        if (message.status === "running") state.messages = [];
      }
    }
    yield state;
  }
}
