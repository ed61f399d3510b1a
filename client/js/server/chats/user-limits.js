// The limits on what one user's requests take from the backend's process, and from its allowance at the cluster.
// A process works on one request of each user at a time. docs/reference/limits.md has the rules.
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
 * @property {number} [maxAnswers] Answers in flight. The default is 32.
 * @property {number} [maxBytes] The estimated memory of the requests and answers. The default is 512 MiB.
 */

const REQUEST_INTERVAL_MS = 20;
const BURST_MS = 10_000;
/** Each started unit of this size that a request stores counts as a further request. */
const STORED_UNIT_BYTES = 20_000;
/** This many answers of a user append at every flush tick, as many again at every second tick, and so on. */
const ANSWERS_PER_TICK = 4;
/** This many requests of a user can read at once, until one of them turns out to be large. */
const MAX_READERS = 16;
const LARGE_REQUEST_BYTES = 2 ** 20;
/** The number of large requests that can have their turns at once. */
const MAX_LARGE_LOADS = 4;
/** The memory of a request above which its passes over JSON can together take seconds. */
const MAX_UNINTERRUPTED_BYTES = 8 * 2 ** 20;
const PAUSE_MS = 5;
const VALUE_STARTS = encodeUtf8(",[{");
/** A parsed JSON value takes this much memory in addition to its text, and a request holds several copies of it. */
const VALUE_BYTES = 32;
const COPY_COUNT = 4;

/** @param {Uint8Array} json */
export function estimateMemory(json) {
  let valueCount = 0;
  for (const byte of VALUE_STARTS) {
    for (let index = json.indexOf(byte); index >= 0; index = json.indexOf(byte, index + 1)) valueCount++;
  }
  return COPY_COUNT * (json.length + valueCount * VALUE_BYTES);
}

/** The queues, the rate and the memory that some of a user's requests share. */
class Lane {
  memoryBytes = 0;
  largeCount = 0;
  /** The time at which the whole burst is available again, as in the generic cell rate algorithm (ITU-T I.371). */
  refilledAtMs = 0;

  /** @param {Semaphore} largeLoads A read needs the first queue, a computation two, and a large request all three. */
  constructor(largeLoads) {
    this.queues = [new Semaphore(MAX_READERS), new Semaphore(1), largeLoads];
  }
}

/** @typedef {{meters: number, openRequests: number, answers: number, lanes: Lane[], name: Promise<string>}} Usage */

/** The usage of each recent user of one handler. */
export class UserLimits {
  #limits;
  /** @type {Map<string, Usage>} */
  #usages = new Map();
  #largeLoadsByLane = [new Semaphore(MAX_LARGE_LOADS), new Semaphore(MAX_LARGE_LOADS)];
  #nextEvictionMs = 0;

  /** @param {ChatLimits} [limits] */
  constructor({ maxOpenRequests = 100, maxAnswers = 32, maxBytes = 512 * 2 ** 20, ...unknown } = {}) {
    this.#limits = { maxOpenRequests, maxAnswers, maxBytes };
    if (Object.keys(unknown).length > 0 || !(Math.min(maxOpenRequests, maxAnswers, maxBytes) >= 1)) {
      throw new TypeError(`"limits" can set only ${Object.keys(this.#limits).join(", ")}, each to at least 1`);
    }
  }

  /**
   * Serve a request within the limits of a user. It is open until its page has received the response.
   * @param {string} name Its digest fits the length limit and the character set of `Stream-User`.
   * @param {boolean} isUrgent Stops and deletions have a lane of their own, so they never wait for other requests.
   * @param {(meter: RequestMeter) => Promise<Response>} serve
   */
  async serve(name, isUrgent, serve) {
    this.#evictUnused();
    let usage = this.#usages.get(name);
    if (!usage) {
      const lanes = this.#largeLoadsByLane.map((largeLoads) => new Lane(largeLoads));
      usage = { meters: 0, openRequests: 0, answers: 0, lanes, name: digest(name) };
      this.#usages.set(name, usage);
    }
    const { maxOpenRequests } = this.#limits;
    if (usage.openRequests >= maxOpenRequests) {
      throw new RequestError(`There are too many open requests; the limit is ${maxOpenRequests}. Try again.`, 429);
    }
    return new RequestMeter(usage, usage.lanes[isUrgent ? 1 : 0], this.#limits).run(serve);
  }

  #evictUnused(nowMs = performance.now()) {
    if (nowMs < this.#nextEvictionMs) return;
    this.#nextEvictionMs = nowMs + BURST_MS;
    for (const [name, { meters, openRequests, lanes }] of this.#usages) {
      if (meters + openRequests === 0 && lanes.every((lane) => lane.refilledAtMs <= nowMs)) this.#usages.delete(name);
    }
  }
}

/** The resources of one request, from its admission until both its response and its answer have ended. */
export class RequestMeter {
  /** The number of flush ticks between two appends of the request's answer. */
  ticksPerAppend = 1;
  #usage;
  #lane;
  #limits;
  /** @type {Turn | undefined} The request's answer and the sending of its response take no turns. */
  #turn;
  #memoryBytes = 0;
  #isOpen = false;
  /** Status 429 tells the page that its request had no effect. */
  #mayReject = true;
  #hasReservedAnswer = false;
  /** @type {Promise<unknown> | undefined} */
  #writing;

  /**
   * @param {Usage} usage
   * @param {Lane} lane
   * @param {Required<ChatLimits>} limits
   */
  constructor(usage, lane, limits) {
    this.#usage = usage;
    this.#lane = lane;
    this.#limits = limits;
  }

  /** @param {(meter: RequestMeter) => Promise<Response>} serve */
  async run(serve) {
    const turn = new Turn(this.#lane.queues);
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
    const lane = this.#lane;
    const nowMs = performance.now();
    lane.refilledAtMs = Math.max(lane.refilledAtMs, nowMs) + Math.min(count * REQUEST_INTERVAL_MS, BURST_MS);
    const delayMs = lane.refilledAtMs - nowMs - BURST_MS;
    if (delayMs > 0) await sleep(delayMs);
  }

  /** @param {number} sizeBytes The size of what the request is about to store. */
  beginWrite(sizeBytes) {
    this.#mayReject = false;
    return this.throttle(Math.ceil(sizeBytes / STORED_UNIT_BYTES));
  }

  /** Wait until the request may compute. Its turn ends when it waits for anything but `load`. */
  async takeTurn() {
    await this.#turn?.take(this.#isLarge ? 3 : 2);
  }

  /** Let the event loop renew the leases of other answers between two passes over very large JSON. */
  async pause() {
    if (this.#memoryBytes <= MAX_UNINTERRUPTED_BYTES) return;
    await new Promise((resolve) => setTimeout(resolve, PAUSE_MS));
    await this.takeTurn();
  }

  /** @internal @type {<T extends {body: Uint8Array}>(read: () => Promise<T>) => Promise<T>} */
  async load(read) {
    const turn = this.#turn;
    if (!turn) return read();
    if (!this.#isLarge) await turn.take(1);
    // If the next page were always ready, large requests would keep the event loop busy without a pause.
    if (this.#lane.largeCount > 0) await this.takeTurn();
    const result = await turn.keepDuring(read());
    this.addMemory(result.body);
    await this.takeTurn(); // The caller parses the result.
    return result;
  }

  /** @param {Uint8Array} json The request holds it. A large request is refused if the others hold too much memory. */
  addMemory(json) {
    const otherBytes = this.#lane.memoryBytes - this.#memoryBytes;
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

  /** @param {Promise<unknown>} work It counts as an open request of the user until it has ended. */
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

  /** @param {Promise<unknown>} writing The reserved answer and the request's memory count until it has ended. */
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
    this.#lane.memoryBytes += sizeBytes - this.#memoryBytes;
    this.#lane.largeCount += Number(sizeBytes > LARGE_REQUEST_BYTES) - Number(this.#isLarge);
    this.#memoryBytes = sizeBytes;
  }

  /** @param {boolean} isOpen */
  #setOpen(isOpen) {
    this.#usage.openRequests += Number(isOpen) - Number(this.#isOpen);
    this.#isOpen = isOpen;
  }

  async #close() {
    this.#setOpen(false);
    await this.#writing;
    this.#setMemory(0);
    this.#usage.meters--;
  }
}
