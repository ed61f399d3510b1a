// The limits on what one user's requests take from the backend's process, and from its allowance at the cluster.
// A process works on one request of each user at a time. docs/reference/chats.md has the rules.
import { sleep } from "../../connection/abort.js";
import { encodeUtf8 } from "../encoding.js";
import { trackDownload } from "./download.js";
import { RequestError } from "./errors.js";
import { Semaphore } from "./semaphore.js";
import { digest } from "./store.js";
import { Turn } from "./turn.js";

/**
 * @typedef {object} ChatLimits The limits of each user in one process. A request that exceeds one gets status 429.
 * @property {number} [maxOpenRequests] Requests that are being served or sent, except waiting polls. The default is 100.
 * @property {number} [maxAnswers] Answers in flight. The default is 32. The attempts of `recover` have a separate limit
 *   of this size, at which they wait.
 * @property {number} [maxBytes] The estimated memory of the requests and answers. The default is 512 MiB.
 */

/**
 * The cost of one request. At 50 requests per second, one user cannot use up the backend's allowance at the cluster.
 */
const REQUEST_INTERVAL_MS = 20;
/** The cost that a user can incur without waiting: 500 requests, so that opening many pages at once is not delayed. */
const BURST_MS = 10_000;
/**
 * Each started unit of this size that a request stores counts as a further request. A user's requests can therefore
 * store 1 MB per second.
 */
const STORED_UNIT_BYTES = 20_000;
/**
 * This many answers of a user append at every flush tick, as many again at every second tick, and so on. A user's rate
 * of appends therefore grows much more slowly than the number of answers.
 */
const ANSWERS_PER_TICK = 4;

/**
 * The number of a user's requests that can read from the cluster at once. Concurrent reads hide the cluster's latency,
 * but each may return a large stream page, whose memory is counted only after it has arrived. While one of the requests
 * is large, they read one at a time.
 */
const MAX_READERS = 16;
/**
 * The estimated memory above which a request is large. Its JSON takes long enough to delay other users, so it also
 * waits in a queue that all users share.
 */
const LARGE_REQUEST_BYTES = 2 ** 20;
/**
 * The number of large requests, of all users together, that can have their queue turns at once. Some can read while
 * another computes, but each adds to the memory of the process.
 */
const MAX_LARGE_REQUESTS = 4;
/** The memory of a request above which its passes over JSON can together take seconds. */
const MAX_UNINTERRUPTED_BYTES = 8 * 2 ** 20;
/** The pause between two such passes, in which the event loop runs the timers and the I/O of other requests. */
const PAUSE_MS = 5;
/** A longer pass leaves many heartbeats overdue. Passes over ordinary photos are shorter. */
const LONG_PASS_MS = 250;
/** The pause after such a pass, in which a heartbeat can back off, open a connection and receive its reply. */
const LONG_PAUSE_MS = 500;

/** One of these bytes precedes each nested JSON value, so counting them estimates the values without parsing. */
const VALUE_STARTS = encodeUtf8(",[{");
/** The memory that a parsed JSON value takes in addition to its text. It dominates in JSON with many tiny values. */
const VALUE_BYTES = 32;
/** The assumed number of copies of a request's JSON, which is received, decoded, parsed and encoded again. */
const COPY_COUNT = 4;

/**
 * Estimate the memory that a request needs for this JSON text, in bytes.
 * @param {Uint8Array} json
 */
export function estimateMemory(json) {
  let valueCount = 0;
  for (const byte of VALUE_STARTS) {
    for (let index = json.indexOf(byte); index >= 0; index = json.indexOf(byte, index + 1)) valueCount++;
  }
  return COPY_COUNT * (json.length + valueCount * VALUE_BYTES);
}

/** The queues, the rate and the memory that a user's requests of one priority share. */
class Budget {
  memoryBytes = 0;
  largeRequestCount = 0;
  /** The time at which the whole burst is available again, as in the generic cell rate algorithm (ITU-T I.371). */
  refilledAtMs = 0;

  /** @param {Semaphore} sharedQueue The queue that the large requests of all users share. */
  constructor(sharedQueue) {
    this.queues = {
      read: new Semaphore(MAX_READERS),
      compute: new Semaphore(1),
      largeRequest: sharedQueue,
    };
  }
}

/**
 * @typedef {object} Usage The resources of one user.
 * @property {Budget} normalBudget
 * @property {Budget} urgentBudget The budget of stops and deletions, which must never wait for other requests.
 * @property {number} meters The requests that still use this object, including waiting polls and those with an answer.
 * @property {number} openRequests The requests that count against `maxOpenRequests`.
 * @property {number} answers The answers that are reserved or in flight.
 * @property {Promise<string>} name The value of `Stream-User`.
 */

/** The usage of each recent user of one handler. */
export class UserLimits {
  #limits;
  /** @type {Map<string, Usage>} */
  #usages = new Map();
  #normalQueue = new Semaphore(MAX_LARGE_REQUESTS);
  #urgentQueue = new Semaphore(MAX_LARGE_REQUESTS);
  #nextEvictionMs = 0;

  /** @param {ChatLimits} [limits] */
  constructor({ maxOpenRequests = 100, maxAnswers = 32, maxBytes = 512 * 2 ** 20, ...unknown } = {}) {
    this.#limits = { maxOpenRequests, maxAnswers, maxBytes };
    if (Object.keys(unknown).length > 0 || !(Math.min(maxOpenRequests, maxAnswers, maxBytes) >= 1)) {
      throw new TypeError(`"limits" can set only ${Object.keys(this.#limits).join(", ")}, each to at least 1`);
    }
  }

  /** The number of answers that each user may have in flight. */
  get maxAnswers() {
    return this.#limits.maxAnswers;
  }

  /**
   * Serve a request within the limits of a user. It is open until its page has received the HTTP response.
   * @param {string} name Its digest fits the length limit and the character set of `Stream-User`.
   * @param {boolean} isUrgent Whether the request is a stop or a deletion.
   * @param {(meter: RequestMeter) => Promise<Response>} serve
   */
  async serve(name, isUrgent, serve) {
    this.#evictUnused();
    let usage = this.#usages.get(name);
    if (!usage) {
      usage = {
        normalBudget: new Budget(this.#normalQueue),
        urgentBudget: new Budget(this.#urgentQueue),
        meters: 0,
        openRequests: 0,
        answers: 0,
        name: digest(name),
      };
      this.#usages.set(name, usage);
    }
    const { maxOpenRequests } = this.#limits;
    if (usage.openRequests >= maxOpenRequests) {
      throw new RequestError(`There are too many open requests; the limit is ${maxOpenRequests}. Try again.`, 429);
    }
    const budget = isUrgent ? usage.urgentBudget : usage.normalBudget;
    return new RequestMeter(usage, budget, this.#limits).run(serve);
  }

  /** Forget each user who has no request, and whose whole burst is available again. */
  #evictUnused(nowMs = performance.now()) {
    if (nowMs < this.#nextEvictionMs) return;
    this.#nextEvictionMs = nowMs + BURST_MS;
    for (const [name, usage] of this.#usages) {
      const isIdle = usage.meters + usage.openRequests === 0;
      const refilledAtMs = Math.max(usage.normalBudget.refilledAtMs, usage.urgentBudget.refilledAtMs);
      if (isIdle && refilledAtMs <= nowMs) this.#usages.delete(name);
    }
  }
}

/** The resources of one request, from its admission until both its HTTP response and its answer have ended. */
export class RequestMeter {
  /** The number of flush ticks between two appends of the request's answer. */
  ticksPerAppend = 1;
  #usage;
  #budget;
  #limits;
  /** @type {Turn | undefined} The request's answer and the sending of its HTTP response need no queue turn. */
  #turn;
  #passStartedAtMs = performance.now();
  #memoryBytes = 0;
  #isOpen = false;
  /** Status 429 tells the page that its request had no effect. */
  #mayReject = true;
  #hasReservedAnswer = false;
  /** @type {Promise<unknown> | undefined} */
  #writing;

  /**
   * @param {Usage} usage
   * @param {Budget} budget
   * @param {Required<ChatLimits>} limits
   */
  constructor(usage, budget, limits) {
    this.#usage = usage;
    this.#budget = budget;
    this.#limits = limits;
  }

  /**
   * Run the request's handler once the user's rate allows it. Then release an answer that has not started.
   * @param {(meter: RequestMeter) => Promise<Response>} serve
   */
  async run(serve) {
    const turn = new Turn(this.#budget.queues);
    this.#turn = turn;
    this.#usage.meters++;
    this.#setOpen(true);
    let download;
    try {
      await this.throttle();
      const response = await serve(this);
      const isEventStream = response.headers.get("content-type") === "text/event-stream";
      if (response.body && (this.#isLarge || isEventStream)) download = trackDownload(response, () => this.#close());
      return download ?? response;
    } finally {
      this.#turn = undefined;
      if (this.#hasReservedAnswer) this.#usage.answers--;
      if (download) this.#setOpen(true);
      else this.#close();
      await turn.end();
    }
  }

  /** Return the headers with which the cluster charges a read to the user instead of the backend. */
  async readHeaders() {
    return { "Stream-User": await this.#usage.name };
  }

  /** Wait until the user's rate allows this many requests. One request alone never waits. */
  async throttle(count = 1) {
    const budget = this.#budget;
    const nowMs = performance.now();
    budget.refilledAtMs = Math.max(budget.refilledAtMs, nowMs) + Math.min(count * REQUEST_INTERVAL_MS, BURST_MS);
    const delayMs = budget.refilledAtMs - nowMs - BURST_MS;
    if (delayMs > 0) await sleep(delayMs);
  }

  /**
   * Wait until the user's rate allows a write. The memory limit no longer rejects the request afterwards.
   * @param {number} sizeBytes The size of what the request is about to store.
   */
  beginWrite(sizeBytes) {
    this.#mayReject = false;
    return this.throttle(Math.ceil(sizeBytes / STORED_UNIT_BYTES));
  }

  /** Wait until the request may compute. Its queue turn ends when it waits for anything but `load`. */
  async takeTurn() {
    await this.#turn?.takeThrough(this.#isLarge ? "largeRequest" : "compute");
    this.#passStartedAtMs = performance.now();
  }

  /** Let the event loop renew the leases of other answers between two passes over very large JSON. */
  async pause() {
    if (this.#memoryBytes <= MAX_UNINTERRUPTED_BYTES) return;
    const wasLong = performance.now() - this.#passStartedAtMs > LONG_PASS_MS;
    await sleep(wasLong ? LONG_PAUSE_MS : PAUSE_MS);
    await this.takeTurn();
  }

  /**
   * Read from the cluster in the request's queue turn, and count the result's memory.
   * @internal
   * @type {<T extends {body: Uint8Array}>(read: () => Promise<T>) => Promise<T>}
   */
  async load(read) {
    const turn = this.#turn;
    if (!turn) return read();
    if (!this.#isLarge) await turn.takeThrough("read");
    // If the next stream page were always ready, large requests would keep the event loop busy without a pause.
    if (this.#budget.largeRequestCount > 0) await this.takeTurn();
    const result = await turn.keepDuring(read());
    this.addMemory(result.body);
    await this.takeTurn(); // The caller parses the result.
    return result;
  }

  /**
   * Count JSON that the request holds. Refuse a large request if the user's other requests hold too much memory.
   * @param {Uint8Array} json
   */
  addMemory(json) {
    const otherBytes = this.#budget.memoryBytes - this.#memoryBytes;
    this.#setMemory(this.#memoryBytes + estimateMemory(json));
    if (this.#mayReject && this.#isLarge && otherBytes > this.#limits.maxBytes) {
      throw new RequestError("Too many large chats are in use at once. Try again.", 429);
    }
  }

  /** Stop counting a poll that is about to wait. One change can wake many polls, so it does not count afterwards. */
  markWaiting() {
    this.#setMemory(0);
    this.#setOpen(false);
  }

  /**
   * Count work as an open request of the user until it has ended.
   * @param {Promise<unknown>} work
   */
  async countAsOpen(work) {
    this.#usage.openRequests++;
    await work;
    this.#usage.openRequests--;
  }

  /** Count the answer that the request is about to start, or throw a `RequestError` if the user has too many. */
  reserveAnswer() {
    const { maxAnswers } = this.#limits;
    if (this.#usage.answers >= maxAnswers) {
      throw new RequestError(`You have ${maxAnswers} answers in progress. Stop one, or wait for it to end.`, 429);
    }
    this.#usage.answers++;
    this.#hasReservedAnswer = true;
    this.ticksPerAppend = Math.ceil(this.#usage.answers / ANSWERS_PER_TICK);
  }

  /**
   * Count the reserved answer and the request's memory until `writing` has settled.
   * @param {Promise<unknown>} writing
   */
  startAnswer(writing) {
    this.#turn = undefined;
    this.#hasReservedAnswer = false;
    this.#writing = writing.catch(() => {}).then(() => this.#usage.answers--);
  }

  get #isLarge() {
    return this.#memoryBytes > LARGE_REQUEST_BYTES;
  }

  /** @param {number} sizeBytes */
  #setMemory(sizeBytes) {
    this.#budget.memoryBytes += sizeBytes - this.#memoryBytes;
    if (this.#isLarge) this.#budget.largeRequestCount--;
    this.#memoryBytes = sizeBytes;
    if (this.#isLarge) this.#budget.largeRequestCount++;
  }

  /** @param {boolean} isOpen */
  #setOpen(isOpen) {
    if (isOpen === this.#isOpen) return;
    this.#usage.openRequests += isOpen ? 1 : -1;
    this.#isOpen = isOpen;
  }

  async #close() {
    this.#setOpen(false);
    await this.#writing;
    this.#setMemory(0);
    this.#usage.meters--;
  }
}
