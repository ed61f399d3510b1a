// The subscriptions that may have work, and the order in which a worker serves them.

/**
 * A round-robin scheduler of owners, so that an owner gains nothing from having many subscriptions. A candidate gets a
 * single turn until a response has confirmed its work. Otherwise, all slots would wait for one whose shard is down.
 */
export class Candidates {
  #onAdded;
  #postponed = new Map();
  #announced = new Set();
  #confirmed = new Set();
  /** The number of the latest turn of each owner. Subscriptions whose owner is unknown share one entry. */
  #turnsByOwner = new Map();
  #turnsById = new Map();
  /** By ID, the time at which each candidate was last announced. */
  foundAtMs = new Map();
  /** The candidates whose next stream was lost or interrupted. They go first. */
  urgent = new Set();
  /** The owner of each subscription in the latest listing. */
  owners = new Map();

  /** @param {() => void} onAdded */
  constructor(onAdded) {
    this.#onAdded = onAdded;
  }

  /** @param {string} id A subscription that may have work. */
  add(id, { isConfirmed = false } = {}) {
    if (isConfirmed) this.#confirmed.add(id);
    this.#cancelPostponement(id);
    this.#announced.add(id);
    this.foundAtMs.set(id, performance.now());
    this.#onAdded();
  }

  /** @param {string} id A subscription whose request asks for the work that has been announced so far. */
  beginRequest(id) {
    this.#announced.delete(id);
  }

  /**
   * Remove a subscription temporarily or permanently, unless further work was announced during the request.
   * @param {string} id
   */
  remove(id, forMs = Infinity) {
    this.#confirmed.delete(id);
    if (this.#announced.has(id)) return;
    this.#cancelPostponement(id);
    this.foundAtMs.delete(id);
    this.urgent.delete(id);
    const restore = () => this.add(id);
    if (forMs < Infinity) this.#postponed.set(id, setTimeout(restore, forMs));
  }

  /** @type {(isEligible: (id: string) => boolean) => string | undefined} */
  choose(isEligible) {
    const ids = [...this.foundAtMs.keys()].filter(isEligible);
    return ids.reduce((best, id) => (this.#precedes(id, best) ? id : best), ids[0]);
  }

  /** @type {(id: string, number: number) => void} Move a subscription and its owner to the end of the rotation. */
  recordTurn(id, number) {
    this.#turnsByOwner.set(this.owners.get(id), number);
    this.#turnsById.set(id, number);
    if (!this.#confirmed.has(id)) this.foundAtMs.delete(id);
  }

  /** @param {{id: string, owner: string | null}[]} listing The source of owners, because events can be forged. */
  updateOwners(listing) {
    this.owners = new Map(listing.map(({ id, owner }) => [id, owner ?? undefined]));
    const owners = new Set(this.owners.values());
    this.#turnsByOwner = new Map([...this.#turnsByOwner].filter(([owner]) => owners.has(owner)));
    this.#turnsById = new Map([...this.#turnsById].filter(([id]) => this.owners.has(id)));
  }

  close() {
    for (const timer of this.#postponed.values()) clearTimeout(timer);
  }

  /** @type {(id: string, other: string) => boolean} */
  #precedes(id, other) {
    if (this.urgent.has(id) !== this.urgent.has(other)) return this.urgent.has(id);
    const [ownerTurn, otherOwnerTurn] = [id, other].map((each) => this.#turnsByOwner.get(this.owners.get(each)) ?? 0);
    if (ownerTurn !== otherOwnerTurn) return ownerTurn < otherOwnerTurn;
    return (this.#turnsById.get(id) ?? 0) < (this.#turnsById.get(other) ?? 0);
  }

  /** @param {string} id */
  #cancelPostponement(id) {
    clearTimeout(this.#postponed.get(id));
    this.#postponed.delete(id);
  }
}
