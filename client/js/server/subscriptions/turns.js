// The concurrent turns of one claim's streams, in each of which a handler processes messages.
import { keepAlive } from "../keep-alive.js";
import { StreamAttempts } from "./attempts.js";

/** @import { PendingStream } from "./attempts.js" */

/** The bounds of the interval at which a claim looks for new work. It doubles while no turn starts or ends. */
const MIN_REVIEW_INTERVAL_MS = 500;
const MAX_REVIEW_INTERVAL_MS = 2000;

/**
 * @typedef {object} Turn The use of one slot by one stream.
 * @property {StreamAttempts} stream
 * @property {number} number The number of turns that the worker has started before this one.
 * @property {boolean} isAlone Whether no other turn of the worker may run meanwhile.
 */

/** @typedef {() => Promise<PendingStream[] | undefined>} Refresh Returns the streams that are pending now, if known. */

/** A round-robin scheduler of one claim's streams. Those whose message has lost its worker go first. */
export class TurnRunner {
  #claim;
  #slots;
  #waiting;
  #reviewedAtMs = performance.now();
  #reviewIntervalMs = MIN_REVIEW_INTERVAL_MS;
  #isReviewing = false;
  /** Whether the remaining work is left to the next claim. */
  #isEnding = false;
  #onChange = () => {};
  /**
   * The running turns, oldest first.
   * @type {Turn[]}
   */
  turns = [];
  /** Whether a turn has ever started. */
  hasStarted = false;

  /**
   * @param {import("./claim.js").Claim} claim
   * @param {PendingStream[]} streams
   * @param {import("./slots.js").SlotAllocator} slots
   */
  constructor(claim, streams, slots) {
    this.#claim = claim;
    this.#slots = slots;
    this.#waiting = streams.map((stream) => new StreamAttempts(claim, stream)).sort(compareUrgency);
    this.subscription = claim.subscription;
    claim.signal.addEventListener("abort", () => this.#onChange());
  }

  /** The stream that gets the next turn, or undefined if there is none. */
  get nextStream() {
    return this.#isEnding || this.#claim.signal.aborted ? undefined : this.#waiting.at(0);
  }

  /** Whether a stream could start its turn now. */
  get canStart() {
    return !this.#isReviewing && this.nextStream !== undefined;
  }

  /** Whether the claim needs its lease, because a turn is running or waits for the end of all others. */
  get #isBusy() {
    return this.turns.length > 0 || this.nextStream?.mustRunAlone;
  }

  /** The time until the next review, or undefined if there will be none. */
  get #reviewDelayMs() {
    if (this.#isEnding || this.#claim.signal.aborted) return undefined;
    return Math.max(this.#reviewedAtMs + this.#reviewIntervalMs - performance.now(), 0);
  }

  /**
   * Compete for slots, and return when nothing is running, so that the claim can be released.
   * @param {Refresh} [refresh] Without it, no turn starts after the first review is due.
   */
  async run(refresh) {
    this.#slots.admit(this);
    this.#slots.allocate();
    while (this.#isBusy) {
      await this.#waitForChange();
      if (this.#reviewDelayMs !== 0 || !this.#isBusy) continue;
      if (refresh) await this.#review(refresh);
      else this.#isEnding = true;
      this.#slots.allocate();
    }
    this.#slots.remove(this);
  }

  /**
   * Start the turn of the next stream.
   * @param {number} number
   */
  async startTurn(number) {
    const [stream] = this.#waiting.splice(0, 1);
    const turn = { stream, number, isAlone: stream.mustRunAlone };
    this.turns.push(turn);
    this.hasStarted = true;
    this.#reviewIntervalMs = MIN_REVIEW_INTERVAL_MS;
    const claim = this.#claim;
    const serving = stream.serveTurn();
    // An expiry during a long handler call would delete the stream's unprocessed messages.
    keepAlive(claim.cluster, stream.path, serving).catch((error) => {
      claim.warn("cannot renew the TTL of a stream", { stream: stream.path, error });
    });
    try {
      if (await serving) this.#waiting.push(stream);
    } catch (error) {
      if (!claim.isLost) claim.warn("leaving a stream to a later claim", { stream: stream.path, error });
    } finally {
      this.turns.splice(this.turns.indexOf(turn), 1);
      this.#reviewIntervalMs = MIN_REVIEW_INTERVAL_MS;
      this.#slots.allocate();
      this.#onChange();
    }
  }

  /** Wait until a turn ends, the work is aborted, or a review is due. */
  async #waitForChange() {
    const delayMs = this.#reviewDelayMs;
    let timer;
    await new Promise((resolve) => {
      this.#onChange = () => resolve(undefined);
      if (delayMs !== undefined) timer = setTimeout(resolve, Math.ceil(delayMs));
    });
    clearTimeout(timer);
  }

  /**
   * Replace the waiting streams with those that are pending now. No turn starts meanwhile.
   * @param {Refresh} refresh
   */
  async #review(refresh) {
    // The response may have outdated cursors for these streams, even if their turns end before it arrives.
    const busyPaths = new Set(this.turns.map((turn) => turn.stream.path));
    this.#reviewIntervalMs = Math.min(2 * this.#reviewIntervalMs, MAX_REVIEW_INTERVAL_MS);
    this.#isReviewing = true;
    const streams = await refresh();
    this.#isReviewing = false;
    this.#reviewedAtMs = performance.now();
    if (!streams) return;
    const idle = streams.filter(({ path }) => !busyPaths.has(path));
    const requeued = this.#waiting.filter(({ path }) => busyPaths.has(path));
    this.#waiting = [...idle.map((stream) => new StreamAttempts(this.#claim, stream)), ...requeued].sort(
      compareUrgency,
    );
  }
}

/**
 * @param {StreamAttempts} stream
 * @param {StreamAttempts} other
 */
function compareUrgency(stream, other) {
  return Number(other.mustRunAlone) - Number(stream.mustRunAlone) || Number(other.wasLost) - Number(stream.wasLost);
}
