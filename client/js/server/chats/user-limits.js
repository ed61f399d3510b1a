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
/** A large request costs this multiple of its work, which limits a user to a quarter of the process's time. */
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
const MAX_SMALL_READS = 16;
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
   * Charge a request, and return how long it must wait, in milliseconds. One request alone never waits.
   * @param {number} costMs
   * @param {number} nowMs
   */
  charge(costMs, nowMs) {
    this.refilledAtMs = Math.max(this.refilledAtMs, nowMs) + Math.min(costMs, BURST_MS);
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
  /** It delays only large requests, so that a user can always open, stop and delete other chats. */
  loadRate = new RateLimiter();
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
    for (const [name, { openRequests, answers, rate, loadRate }] of this.#usages) {
      const isRefilled = Math.max(rate.refilledAtMs, loadRate.refilledAtMs) <= nowMs;
      if (openRequests === 0 && answers === 0 && isRefilled) this.#usages.delete(name);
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
  /** @type {number | undefined} When a large request last stopped waiting for its page or for the cluster. */
  #workStartedAtMs;
  #hasUserPermit = false;
  #hasSharedPermit = false;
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
   * Count a piece of the request's body. An upload holds no permit, because it can stall.
   * @param {Uint8Array} json
   * @throws {RequestError} The user's other requests hold too much memory.
   */
  addUpload(json) {
    this.#addMemory(estimateMemory(json));
  }

  /** Wait until the request may parse its body. */
  async finishUpload() {
    if (!this.isLarge) return;
    await this.#acquireUserPermit();
    this.#workStartedAtMs = performance.now();
  }

  /**
   * Read JSON from the cluster, and wait until the request may parse it. The loads of a request must not overlap.
   * @template {{body: Uint8Array}} Result
   * @param {() => Promise<Result>} read
   * @throws {RequestError} The user's other requests hold too much memory.
   */
  async load(read) {
    // The limit on answers bounds the later reads.
    if (this.#state !== "loading") return read();
    this.#chargeWork();
    const smallReads = this.#hasUserPermit ? undefined : this.#usage.smallReads;
    await smallReads?.acquire();
    try {
      const result = await read();
      const sizeBytes = estimateMemory(result.body);
      if (this.#memoryBytes + sizeBytes > LARGE_REQUEST_BYTES) {
        await this.#acquireUserPermit();
        await this.#acquireSharedPermit();
        this.#workStartedAtMs = performance.now();
      }
      this.#addMemory(sizeBytes);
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
      throw new RequestError(`You have ${MAX_ANSWERS} answers in progress. Stop one, or wait for it to end.`, 429);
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

  async #acquireUserPermit() {
    if (this.#hasUserPermit) return;
    await this.#usage.largeRequests.acquire();
    this.#hasUserPermit = true;
    const delayMs = this.#usage.loadRate.charge(0, performance.now());
    if (delayMs > 0) await sleep(delayMs);
  }

  /** Call this only after the chat's shard has responded, so that an unavailable shard does not delay other users. */
  async #acquireSharedPermit() {
    if (this.#hasSharedPermit) return;
    await this.#largeLoads.acquire();
    this.#hasSharedPermit = true;
  }

  #chargeWork() {
    if (this.#workStartedAtMs === undefined) return;
    const nowMs = performance.now();
    this.#usage.loadRate.charge(LOAD_COST_FACTOR * (nowMs - this.#workStartedAtMs), nowMs);
    this.#workStartedAtMs = undefined;
  }

  #releasePermits() {
    this.#chargeWork();
    if (this.#hasUserPermit) this.#usage.largeRequests.release();
    if (this.#hasSharedPermit) this.#largeLoads.release();
    this.#hasUserPermit = false;
    this.#hasSharedPermit = false;
  }

  /** @param {number} sizeBytes */
  #addMemory(sizeBytes) {
    const otherBytes = this.#usage.memoryBytes - this.#memoryBytes;
    this.#memoryBytes += sizeBytes;
    this.#usage.memoryBytes += sizeBytes;
    if (this.isLarge && otherBytes > MAX_USER_BYTES) {
      throw new RequestError("Too many large chats are in use at once. Try again.", 429);
    }
  }

  #releaseMemory() {
    this.#usage.memoryBytes -= this.#memoryBytes;
    this.#memoryBytes = 0;
  }
}
