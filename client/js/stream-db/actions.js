// Optimistic actions that do not delay the changes of other users.

import { createTransaction } from "@durable-streams/state/db";

/** @import { ActionDefinition } from "@durable-streams/state/db" */
/** @import { Transaction } from "@tanstack/db" */

/**
 * Return a function that runs an action, like TanStack DB's `createOptimisticAction`.
 *
 * TanStack DB holds back all changes of a collection while one of its transactions is `persisting`, so a long wait for
 * a transaction ID would freeze the page. Here, the transaction stays `pending` until `mutationFn` has returned.
 * @param {ActionDefinition} definition
 */
export function createAction({ onMutate, mutationFn }) {
  /**
   * @param {Transaction} transaction
   * @param {unknown} variables
   */
  async function persist(transaction, variables) {
    try {
      if (transaction.mutations.length > 0) await mutationFn(variables, { transaction });
    } catch (cause) {
      const error = cause instanceof Error ? cause : new Error(String(cause));
      // TanStack DB suppresses the rejection of a transaction that the application does not await.
      console.warn("an action has failed; rolling back its changes", error);
      // A primary rollback would also undo the other pending writes of these rows, which may have been committed.
      transaction.rollback({ error, isSecondaryRollback: true });
    }
    if (transaction.state === "pending") await transaction.commit();
  }

  return (/** @type {unknown} */ variables) => {
    const transaction = createTransaction({ autoCommit: false, mutationFn: async () => {} });
    transaction.mutate(() => {
      const result = /** @type {unknown} */ (onMutate(variables));
      if (result instanceof Promise) throw new TypeError("onMutate must be synchronous; move the wait to mutationFn");
    });
    persist(transaction, variables);
    return transaction;
  };
}
