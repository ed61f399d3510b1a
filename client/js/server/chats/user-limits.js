// The limits on what one user's requests take from the backend's process, and from its allowance at the cluster.
// docs/reference/limits.md specifies them.
import { sleep } from "../cluster.js";
import { encodeUtf8 } from "../encoding.js";
import { RequestError } from "./errors.js";
import { Semaphore } from "./semaphore.js";
import { digest } from "./store.js";

export const READ_COST_MS = 20;
export const WRITE_COST_MS = 50;
export const STORED_BYTES_PER_MS = 1000;
/** A large load costs this multiple of its duration, which limits a user to a quarter of the process's time. */
const LOAD_COST_FACTOR = 4;
const BURST_MS = 10_000;
const MAX_OPEN_REQUESTS = 100;
const MAX_ANSWERS = 32;
/** This many answers of a user append at every flush tick, as many again at every second tick, and so on. */
const ANSWERS_PER_TICK = 4;
/** The memory above which a request needs permits. */
const LARGE_REQUEST_BYTES = 256 * 1024;
const MAX_LARGE_LOADS = 4;
const MAX_USER_BYTES = 256 * 2 ** 20;
/** The limit on a user's concurrent reads without a permit. Each one can return an append of the maximum size. */
const MAX_SMALL_READS = 4;
/** The approximate memory of a parsed JSON value, in addition to its text. */
const VALUE_BYTES = 32;
const VALUE_STARTS = encodeUtf8(",[{");

/**
 * Return the approximate memory of JSON once it is parsed, in bytes.
 * @param {Uint8Array} json
 */
export function estimateMemory(json) {
  let valueCount = 0;
  for (const byte of VALUE_STARTS) {
    for (let index = json.indexOf(byte); index >= 0; index = json.indexOf(byte, index + 1)) valueCount++;
  }
  return json.length + valueCount * VALUE_BYTES;
}

/** A rate limit that delays excess requests, with the generic cell rate algorithm (ITU-T I.371). */
export class RateLimiter {
  /** The time at which the whole burst is available again. */
  refilledAtMs = 0;

  /**
   * Charge a request, and return how long it must wait, in milliseconds.
   * @param {number} costMs
   * @param {number} nowMs
   */
  charge(costMs, nowMs) {
    this.refilledAtMs = Math.max(this.refilledAtMs, nowMs) + costMs;
    return Math.max(0, this.refilledAtMs - nowMs - BURST_MS);
  }
}

/** The resources that all requests of one user share. */
class Usage {
  openRequests = 0;
  idlePolls = 0;
  answers = 0;
  memoryBytes = 0;
  rate = new RateLimiter();
  smallReads = new Semaphore(MAX_SMALL_READS);
  largeRequests = new Semaphore(1);

  /** @param {string} name */
  constructor(name) {
    /** The value of `Stream-User`. A digest fits the header's length limit and its character set. */
    this.delegatedName = digest(name);
  }
}

/** The usage of each recent user of one handler. */
export class UserLimits {
  /** @type {Map<string, Usage>} */
  #usages = new Map();
  #largeLoads = new Semaphore(MAX_LARGE_LOADS);
  #nextEvictionMs = 0;

  /**
   * Count a new request. The caller must close the result.
   * @param {string} name
   * @throws {RequestError} The user has too many open requests.
   */
  admit(name) {
    this.#evictUnused();
    const usage = this.#usages.get(name) ?? new Usage(name);
    this.#usages.set(name, usage);
    if (usage.openRequests - usage.idlePolls >= MAX_OPEN_REQUESTS) {
      throw new RequestError(`There are too many open requests; the limit is ${MAX_OPEN_REQUESTS}. Try again.`, 429);
    }
    return new RequestMeter(usage, this.#largeLoads);
  }

  #evictUnused() {
    const nowMs = performance.now();
    if (nowMs < this.#nextEvictionMs) return;
    this.#nextEvictionMs = nowMs + BURST_MS;
    for (const [name, { openRequests, answers, rate }] of this.#usages) {
      if (openRequests === 0 && answers === 0 && rate.refilledAtMs <= nowMs) this.#usages.delete(name);
    }
  }
}

/** The resources of one request, from its admission until both its response and its answer have ended. */
export class RequestMeter {
  /** The number of flush ticks between two appends of the request's answer. */
  ticksPerAppend = 1;
  #usage;
  #largeLoads;
  #memoryBytes = 0;
  /** @type {number | undefined} When the work on a large request has begun. The time of an upload is not work. */
  #workStartedAtMs;
  /** @type {Set<Semaphore>} */
  #permits = new Set();
  /** @type {"loading" | "loaded" | "closed"} */
  #state = "loading";
  /** @type {"none" | "reserved" | "running"} */
  #answer = "none";

  /**
   * @param {Usage} usage
   * @param {Semaphore} largeLoads The permits that all users share.
   */
  constructor(usage, largeLoads) {
    this.#usage = usage;
    this.#largeLoads = largeLoads;
    usage.openRequests++;
  }

  get isLarge() {
    return this.#memoryBytes > LARGE_REQUEST_BYTES;
  }

  /** Return the headers with which the cluster charges a read to the user instead of the backend. */
  async readHeaders() {
    return { "Stream-User": await this.#usage.delegatedName };
  }

  /**
   * Wait for the user's rate limit. A disconnect does not end the wait, so the limit on open requests bounds the debt.
   * @param {number} costMs
   */
  async charge(costMs) {
    const delayMs = this.#usage.rate.charge(costMs, performance.now());
    if (delayMs > 0) await sleep(delayMs);
  }

  /**
   * Wait until the user may append this much.
   * @param {number} sizeBytes
   */
  chargeAppend(sizeBytes) {
    return this.charge(sizeBytes / STORED_BYTES_PER_MS);
  }

  /**
   * Count a piece of the request's body.
   * @param {Uint8Array} json
   * @throws {RequestError} The user's other requests hold too much memory.
   */
  async addUpload(json) {
    await this.#addJson(json);
    if (this.isLarge) this.#workStartedAtMs = performance.now();
  }

  /**
   * Count JSON that the request is about to parse. A large request waits for the user's other large requests.
   * @param {Uint8Array} json
   * @throws {RequestError} The user's other requests hold too much memory.
   */
  async #addJson(json) {
    const usage = this.#usage;
    const sizeBytes = estimateMemory(json);
    if (this.#memoryBytes + sizeBytes > LARGE_REQUEST_BYTES) {
      await this.#acquire(usage.largeRequests);
      // The user's earlier large requests have been charged since this one was admitted.
      if (!this.isLarge) await this.charge(0);
      if (this.#state === "closed") return;
      if (usage.memoryBytes - this.#memoryBytes > MAX_USER_BYTES) {
        throw new RequestError("Too many large chats are in use at once. Try again.", 429);
      }
    }
    this.#memoryBytes += sizeBytes;
    usage.memoryBytes += sizeBytes;
  }

  /**
   * Read JSON from the cluster, and wait until the request may parse it.
   * @template {{body: Uint8Array}} Result
   * @param {() => Promise<Result>} read
   * @throws {RequestError} The user's other requests hold too much memory.
   */
  async load(read) {
    // The limit on answers bounds the later reads.
    if (this.#state !== "loading") return read();
    const smallReads = this.isLarge ? undefined : this.#usage.smallReads;
    await smallReads?.acquire();
    try {
      const sentAtMs = performance.now();
      const result = await read();
      const readDurationMs = performance.now() - sentAtMs;
      await this.#addJson(result.body);
      if (!this.isLarge) return result;
      // An upload does not take this permit, because a slow one would delay other users.
      await this.#acquire(this.#largeLoads);
      this.#workStartedAtMs ??= performance.now() - readDurationMs;
      return result;
    } finally {
      smallReads?.release();
    }
  }

  /**
   * Wait without counting as an open request. The caller must have discarded what it has loaded.
   * @param {Promise<unknown>} event
   */
  async waitIdle(event) {
    this.#releasePermits();
    this.#releaseMemory();
    this.#usage.idlePolls++;
    try {
      await event;
    } finally {
      this.#usage.idlePolls--;
    }
  }

  /**
   * Count the answer that the request is about to start.
   * @throws {RequestError} The user has too many answers in flight.
   */
  reserveAnswer() {
    if (this.#usage.answers >= MAX_ANSWERS) {
      throw new RequestError(`There are already ${MAX_ANSWERS} answers in progress. Wait for one, or stop one.`, 429);
    }
    this.#usage.answers++;
    this.#answer = "reserved";
    this.ticksPerAppend = Math.ceil(this.#usage.answers / ANSWERS_PER_TICK);
  }

  /**
   * Keep the reserved answer and the request's memory counted until the answer has ended.
   * @param {Promise<unknown>} writing
   */
  startAnswer(writing) {
    this.#answer = "running";
    const end = () => this.#endAnswer();
    writing.then(end, end);
  }

  /** Release the permits, because the request has all that it needs. Its memory stays counted. */
  finishLoading() {
    this.#state = "loaded";
    this.#releasePermits();
  }

  /** Record that the response was sent or discarded. */
  close() {
    if (this.#state === "closed") return;
    this.#state = "closed";
    this.#releasePermits();
    if (this.#answer === "reserved") this.#endAnswer();
    this.#usage.openRequests--;
    if (this.#answer === "none") this.#releaseMemory();
  }

  #endAnswer() {
    this.#answer = "none";
    this.#usage.answers--;
    if (this.#state === "closed") this.#releaseMemory();
  }

  /** @param {Semaphore} semaphore */
  async #acquire(semaphore) {
    if (this.#permits.has(semaphore)) return;
    await semaphore.acquire();
    // An upload can fail while it waits.
    if (this.#state === "closed") semaphore.release();
    else this.#permits.add(semaphore);
  }

  #releasePermits() {
    if (this.#workStartedAtMs !== undefined) {
      const nowMs = performance.now();
      // The upper bound keeps an outage during a load from locking the user out.
      this.#usage.rate.charge(Math.min(LOAD_COST_FACTOR * (nowMs - this.#workStartedAtMs), BURST_MS), nowMs);
      this.#workStartedAtMs = undefined;
    }
    for (const semaphore of this.#permits) semaphore.release();
    this.#permits.clear();
  }

  #releaseMemory() {
    this.#usage.memoryBytes -= this.#memoryBytes;
    this.#memoryBytes = 0;
  }
}
