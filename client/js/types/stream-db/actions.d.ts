import type { ActionDefinition } from "@durable-streams/state/db";
import type { Transaction } from "@tanstack/db";
/** @import { ActionDefinition } from "@durable-streams/state/db" */
/** @import { Transaction } from "@tanstack/db" */
/**
 * Return a function that runs an action, like TanStack DB's `createOptimisticAction`.
 *
 * TanStack DB holds back all changes of a collection while one of its transactions is `persisting`, so a long wait for
 * a transaction ID would freeze the page. Here, the transaction stays `pending` until `mutationFn` has returned.
 * @param {ActionDefinition} definition
 */
export declare function createAction({ onMutate, mutationFn }: ActionDefinition): (/** @type {unknown} */ variables: unknown) => Transaction<Record<string, unknown>>;
