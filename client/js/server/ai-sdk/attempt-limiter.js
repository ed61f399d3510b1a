// The limit on the attempts that the recovery worker runs for each user in one process.
//
// An attempt holds a permit from before its commit until its response has ended, or until the commit has failed.

/** The number of running attempts of each user. The answers to pages do not count. */
export class AttemptLimiter {
  #maxAnswers;
  /** @type {Map<string, number>} */
  #counts = new Map();

  /** @param {number} maxAnswers */
  constructor(maxAnswers) {
    this.#maxAnswers = maxAnswers;
  }

  /**
   * Take a permit without waiting. Return false if the user has none left.
   * @param {string} tenant
   * @param {string} user
   */
  tryAcquire(tenant, user) {
    const key = JSON.stringify([tenant, user]);
    const count = this.#counts.get(key) ?? 0;
    if (count >= this.#maxAnswers) return false;
    this.#counts.set(key, count + 1);
    return true;
  }

  /**
   * Return a permit.
   * @param {string} tenant
   * @param {string} user
   */
  release(tenant, user) {
    const key = JSON.stringify([tenant, user]);
    const count = this.#counts.get(key) ?? 0;
    if (count > 1) this.#counts.set(key, count - 1);
    else this.#counts.delete(key);
  }
}
