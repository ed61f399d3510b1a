// The order in which a worker serves subscriptions, so that an owner gains nothing from having many.

/**
 * A round-robin scheduler of the owners of subscriptions, and of each owner's subscriptions.
 *
 * The owners come from the server's listing, because a client that may append to a wake stream can forge events.
 * Subscriptions whose owner is unknown share one turn.
 */
export class OwnerRotation {
  /** @type {Map<string, string | null>} */
  #owners = new Map();
  #turnCount = 0;
  /**
   * The number of each owner's latest turn.
   * @type {Map<string | null, number>}
   */
  #turnsByOwner = new Map();
  /** @type {Map<string, number>} */
  #turnsById = new Map();

  /** @param {string} id */
  knows(id) {
    return this.#owners.has(id);
  }

  /**
   * Replace the owners, and forget the turns of deleted subscriptions.
   * @param {{id: string, owner: string | null}[]} listing
   */
  update(listing) {
    this.#owners = new Map(listing.map(({ id, owner }) => [id, owner]));
    const owners = new Set(this.#owners.values());
    this.#turnsByOwner = new Map([...this.#turnsByOwner].filter(([owner]) => owners.has(owner)));
    this.#turnsById = new Map([...this.#turnsById].filter(([id]) => this.knows(id)));
  }

  /**
   * Return the subscription whose owner was served longest ago, and among those, the one served longest ago.
   * @param {Iterable<string>} ids
   */
  choose(ids) {
    let winner;
    for (const id of ids) {
      if (winner === undefined || this.#compare(id, winner) < 0) winner = id;
    }
    return winner;
  }

  /**
   * Move a subscription and its owner to the end of the rotation.
   * @param {string} id
   */
  recordTurn(id) {
    this.#turnCount++;
    this.#turnsByOwner.set(this.#owners.get(id) ?? null, this.#turnCount);
    this.#turnsById.set(id, this.#turnCount);
  }

  /**
   * @param {string} id
   * @param {string} other
   */
  #compare(id, other) {
    const byOwner = this.#findOwnerTurn(id) - this.#findOwnerTurn(other);
    return byOwner || (this.#turnsById.get(id) ?? 0) - (this.#turnsById.get(other) ?? 0);
  }

  /** @param {string} id */
  #findOwnerTurn(id) {
    return this.#turnsByOwner.get(this.#owners.get(id) ?? null) ?? 0;
  }
}
