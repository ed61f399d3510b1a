// The allocation of a worker's slots to the subscriptions that have work. A slot runs one turn at a time. The rules are
// those of the Python SDK's `subscriptions.slots`.
//
// Each free slot goes to a held or an unclaimed subscription, by the first rule that applies:
//
// 1. A message that must run alone stops all starts. It runs once nothing else does.
// 2. A claim goes first if its next message has lost its worker, or if the slot was reserved for it.
// 3. Otherwise the owner that was served longest ago wins, and then its subscription that was served longest ago.
//
// A claim is released when nothing of it runs. A backlog, which is a claim whose streams still wait after it has got a
// slot, would never get there, and would keep its work from idle workers. So only the newest backlog competes for slots,
// and the others drain. If a worker claims one of them again, it is then the newest, so the backlogs take turns.
//
// A long turn could keep a backlog from draining for hours, during which its other streams would wait. Such a backlog
// competes in place of the newest.

/** @import { TurnRunner } from "./turns.js" */

/** A turn is long once the worker has started this many further turns for each of its slots. */
const LONG_TURN_ROUNDS = 4;

/**
 * @typedef {object} Unclaimed The subscriptions that have work, and that the worker does not hold.
 * @property {() => Iterable<string>} list
 * @property {(id: string) => void} startClaim A slot is then reserved until `admit` or `cancelReservation`.
 */

/** The slots of one worker. */
export class SlotAllocator {
  #concurrency;
  #rotation;
  #unclaimed;
  /** @type {Set<TurnRunner>} */
  #runners = new Set();
  /**
   * Oldest first.
   * @type {Set<TurnRunner>}
   */
  #backlogs = new Set();
  /** @type {Set<string>} */
  #reserved = new Set();
  #turnCount = 0;

  /**
   * @param {number} concurrency
   * @param {import("./owner-rotation.js").OwnerRotation} rotation
   * @param {Unclaimed} [unclaimed]
   */
  constructor(concurrency, rotation, unclaimed = { list: () => [], startClaim() {} }) {
    this.#concurrency = concurrency;
    this.#rotation = rotation;
    this.#unclaimed = unclaimed;
  }

  /** The number of slots that run a turn or are reserved. */
  get usedCount() {
    let count = this.#reserved.size;
    for (const runner of this.#runners) count += runner.turns.length;
    return count;
  }

  /**
   * Let a claim compete for slots.
   * @param {TurnRunner} runner
   */
  admit(runner) {
    this.#reserved.delete(runner.subscription);
    this.#runners.add(runner);
  }

  /** @param {TurnRunner} runner A claim with no running turn. */
  remove(runner) {
    this.#runners.delete(runner);
    this.#backlogs.delete(runner);
    this.allocate();
  }

  /**
   * Free the slot that is reserved for a subscription, if any.
   * @param {string} id
   */
  cancelReservation(id) {
    this.#reserved.delete(id);
    this.allocate();
  }

  /** Give away the free slots. */
  allocate() {
    while (this.usedCount < this.#concurrency) {
      const winner = this.#choose();
      if (winner === undefined) return;
      if (typeof winner === "string") this.#reserve(winner);
      else this.#startTurn(winner);
    }
  }

  /** @param {string} id */
  #reserve(id) {
    this.#rotation.recordTurn(id);
    this.#reserved.add(id);
    this.#unclaimed.startClaim(id);
  }

  /** @param {TurnRunner} runner */
  #startTurn(runner) {
    this.#rotation.recordTurn(runner.subscription);
    runner.startTurn(this.#turnCount++);
    if (runner.nextStream) this.#backlogs.add(runner);
    else this.#backlogs.delete(runner);
  }

  /** Return the claim or the unclaimed subscription that gets the next slot. */
  #choose() {
    const runners = [...this.#runners];
    if (runners.some((runner) => runner.turns.some((turn) => turn.isAlone))) return undefined;
    const isolating = runners.filter((runner) => runner.nextStream?.mustRunAlone);
    if (isolating.length > 0) return this.usedCount > 0 ? undefined : isolating.find((runner) => runner.canStart);
    const ready = runners.filter((runner) => runner.canStart);
    const urgent = ready.find((runner) => !runner.hasStarted || runner.nextStream?.wasLost);
    if (urgent) return urgent;
    const draining = this.#findDraining();
    const held = new Map(
      ready.filter((runner) => !draining.has(runner)).map((runner) => [runner.subscription, runner]),
    );
    const winner = this.#rotation.choose([...this.#unclaimed.list(), ...held.keys()]);
    return winner === undefined ? undefined : (held.get(winner) ?? winner);
  }

  #findDraining() {
    const backlogs = [...this.#backlogs].filter((runner) => runner.canStart);
    const others = backlogs.filter((runner) => !this.#hasLongTurn(runner));
    return new Set(others.length < backlogs.length ? others : backlogs.slice(0, -1));
  }

  /** @param {TurnRunner} runner */
  #hasLongTurn(runner) {
    const [oldest] = runner.turns;
    return oldest !== undefined && this.#turnCount - oldest.number > LONG_TURN_ROUNDS * this.#concurrency;
  }
}
