// The status and the messages of a job. See docs/reference/http.md#job-streams.

import { sleep, throwIfAborted } from "./abort.js";
import { backoffMs } from "./backoff.js";
import { ReadError } from "./errors.js";
import { encodePath, iterate } from "./read.js";
import { EventRead } from "./stream.js";

/** @import { Multiplexer } from "./multiplexer.js" */
/** @import { Transport } from "./transport.js" */

/**
 * The status of a job. It is `interrupted` while it waits for a retry.
 * @typedef {object} JobInfo
 * @property {"pending" | "running" | "interrupted" | "completed" | "failed" | "cancelled"} status
 * @property {number} attempt The number of the latest attempt, or 0 before the first one.
 * @property {string | null} reason Why the job is `interrupted`, `failed` or `cancelled`.
 */

/**
 * The last marker of a job, as the server reports it. Use `getJob` for the job's status.
 * @typedef {JobInfo & {startOffset: string}} JobMarker
 */

/**
 * The status of a job, the messages of its latest attempt, and the offset up to which its stream has been read.
 * @typedef {JobInfo & {messages: unknown[], offset: string}} JobState
 */

/**
 * @typedef {object} FollowJobOptions
 * @property {JobState} [resume] A state that an earlier call has yielded. The default is the start of the latest attempt.
 * @property {AbortSignal} [signal] Ends the iteration.
 */

/** @type {JobInfo} */
const PENDING = { status: "pending", attempt: 0, reason: null };

/**
 * Return whether a marker has ended a job. The stream of a copy can still be open.
 * @param {JobInfo} job
 */
export function hasFinalMarker({ status }) {
  return status === "completed" || status === "failed";
}

/**
 * Return the status of the job in a stream.
 * @param {{closed: boolean, leaseExpired?: boolean, jobMarker?: JobMarker | JobInfo}} stream A stream of a listing, or a
 *   `changed` event.
 * @returns {JobInfo}
 */
export function getJob({ closed, leaseExpired, jobMarker }) {
  const last = jobMarker ?? PENDING;
  const { status, attempt, reason } = last;
  if (!closed || hasFinalMarker(last)) return { status, attempt, reason };
  if (leaseExpired) return { status: "failed", attempt, reason: "no worker" };
  return { status: "cancelled", attempt, reason: "stream closed" };
}

/**
 * Return the status that a message announces, or undefined if it is not a marker.
 * @param {any} message
 * @returns {JobInfo | undefined}
 */
export function parseMarker(message) {
  if (message?.$attempt === undefined || message.status === undefined) return undefined;
  return { status: message.status, attempt: message.$attempt, reason: message.reason ?? null };
}

/** The requests of one reader of a job's stream. */
export class JobReader {
  #transport;
  #getMultiplexer;
  #path;

  /**
   * @param {Transport} transport
   * @param {(entryBytes: number) => Multiplexer} getMultiplexer
   * @param {string} path
   * @param {AbortSignal} [signal]
   */
  constructor(transport, getMultiplexer, path, signal) {
    this.#transport = transport;
    this.#getMultiplexer = getMultiplexer;
    this.#path = path;
    this.signal = signal;
  }

  /** Return the job's last marker, and the state of its stream. */
  async head() {
    const { headers } = await this.request("HEAD");
    if (!/^application\/json\s*(;|$)/i.test(headers.get("content-type") ?? "")) {
      throw new TypeError(`cannot follow the job ${this.#path}: it is not a JSON stream`);
    }
    /** @type {JobMarker | undefined} */
    const jobMarker = JSON.parse(headers.get("stream-job-marker") ?? "null") ?? undefined;
    const closed = headers.get("stream-closed") === "true";
    const leaseExpired = headers.get("stream-lease-expired") === "true";
    return { jobMarker, closed, leaseExpired, tail: headers.get("stream-next-offset") ?? "" };
  }

  /**
   * Return the offset at which the latest attempt starts, or that of the stream's start if the server does not know it.
   * @param {JobMarker} [jobMarker]
   */
  async findAttemptStart(jobMarker) {
    if (!jobMarker) return "-1";
    if (jobMarker.status === "running") return jobMarker.startOffset;
    // The copy of a trimmed job has no `running` marker. The server then reports the offset of the last marker.
    const { body } = await this.request("GET", `?offset=${jobMarker.startOffset}&limit=1`);
    const first = parseMarker(JSON.parse(body)[0]);
    return first && first.status !== "running" ? "-1" : jobMarker.startOffset;
  }

  /**
   * Return the status of a job that has ended.
   * @param {JobInfo} last The status that its last marker has announced.
   */
  async fetchFinalStatus(last) {
    if (hasFinalMarker(last)) return last;
    const { leaseExpired } = await this.head();
    return getJob({ closed: true, leaseExpired, jobMarker: last });
  }

  /**
   * Yield the pages after an offset, until the stream is closed. Throw if the signal aborts.
   * @param {string} offset
   * @returns {AsyncGenerator<{messages: any[], offset: string}, void, void>}
   */
  async *follow(offset) {
    for await (const event of iterate(new EventRead(this.#getMultiplexer, this.#path, offset), this.signal)) {
      if (event.type === "data") yield { messages: /** @type {any[]} */ (event.data), offset: event.offset };
    }
    throwIfAborted(this.signal);
  }

  /**
   * Send a read, and repeat it after a transient failure.
   * @param {"GET" | "HEAD"} method
   * @returns {Promise<{headers: Headers, body: string}>}
   */
  async request(method, query = "") {
    const { signal } = this;
    for (let failures = 1; ; failures++) {
      throwIfAborted(signal);
      try {
        const response = await this.#transport.sendWithFailover(encodePath(this.#path) + query, { method, signal });
        if (response.ok) return { headers: response.headers, body: await response.text() };
        throw await this.#readError(response);
      } catch (error) {
        if (signal?.aborted || (error instanceof ReadError && !this.#transport.isTransient(error))) throw error;
        this.#transport.onRetry(/** @type {Error} */ (error));
      }
      await sleep(backoffMs(failures), signal);
    }
  }

  /** @param {Response} response */
  async #readError(response) {
    const { status } = response;
    const problem = await response.json().catch(() => null);
    // The response to a HEAD request has no body.
    const code = { 403: "forbidden", 404: "not_found", 410: "deleted" }[status];
    return new ReadError({ code, message: `cannot read ${this.#path}: status ${status}`, ...problem?.error, status });
  }
}

/**
 * Yield the state of a job after each change.
 * @param {JobReader} reader
 * @param {JobState} [resume]
 * @returns {AsyncGenerator<JobState, void, void>}
 */
export async function* followJob(reader, resume) {
  if (resume && hasFinalMarker(resume)) return;
  try {
    const head = resume ? undefined : await reader.head();
    const offset = resume?.offset ?? (await reader.findAttemptStart(head?.jobMarker));
    const tail = head?.tail ?? offset;
    let state = resume ?? { ...PENDING, messages: [], offset };
    for await (const page of reader.follow(state.offset)) {
      state = { ...state, messages: [...state.messages], offset: page.offset };
      for (const message of page.messages) {
        const job = parseMarker(message);
        if (job) Object.assign(state, job);
        if (job?.status === "running") state.messages = [];
        if (message?.$attempt === undefined) state.messages.push(message);
        else if ("output" in message) state.messages.push(message.output);
      }
      yield state;
      if (hasFinalMarker(state) && state.offset >= tail) return;
    }
    const final = await reader.fetchFinalStatus(state);
    if (final.status !== state.status) yield { ...state, ...final };
  } catch (error) {
    if (!reader.signal?.aborted) throw error;
  }
}
