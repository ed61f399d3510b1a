import type { StreamEvent } from "./stream.js";
export type JobState = {
    status: "pending" | "running" | "interrupted" | "completed" | "failed" | "cancelled";
    /**
     * The number of the latest attempt, or 0 before the first one.
     */
    attempt: number;
    /**
     * The output of the latest attempt that has started.
     */
    messages: unknown[];
    /**
     * The offset up to which the stream has been read.
     */
    offset: string;
};
export type FollowJobOptions = {
    /**
     * A state that an earlier call has yielded. The default is the start of the stream.
     */
    resume?: JobState;
    /**
     * Ends the iteration.
     */
    signal?: AbortSignal;
};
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
export declare function toJobStates(events: AsyncIterable<StreamEvent>, state?: JobState): AsyncGenerator<JobState, void, void>;
