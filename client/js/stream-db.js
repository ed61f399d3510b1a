// TanStack DB collections that follow a Durable State stream. See docs/reference/stream-db.md.

import { createStreamDB } from "@durable-streams/state/db";
import { encodePath } from "./connection/read.js";
import { getTransport } from "./connection/transport.js";
import { createAction } from "./stream-db/actions.js";
import { createAppendOptions } from "./stream-db/appends.js";
import { followState } from "./stream-db/follow.js";

/** @import { ActionDefinition, ActionMap, StreamDB, StreamStateDefinition } from "@durable-streams/state/db" */
/** @import { Connection } from "./connection/connect.js" */
/** @import { Batch } from "./stream-db/follow.js" */

/** Some transaction IDs never arrive, so an optimistic write cannot hide the stream's row forever. */
const TXID_TIMEOUT_MS = 300_000;
/** `setTimeout` fires at once if its delay is longer. */
const MAX_TIMEOUT_MS = 2 ** 31 - 1;

/**
 * @template {StreamStateDefinition} State
 * @typedef {object} Database
 * @property {StreamDB<State>["collections"]} collections The TanStack DB collections, by their names in the schema.
 * @property {() => Promise<void>} preload Waits until the rows have loaded. Throws `error` if the database has stopped.
 * @property {{awaitTxId: (txid: string, timeoutMs?: number) => Promise<boolean>}} utils `awaitTxId` waits for a
 *   committed transaction, and returns whether it has arrived. It returns false after the timeout, which is 5 minutes
 *   by default, and if the database has stopped.
 * @property {Error | undefined} error The reason why the database has stopped.
 * @property {() => void} close Stops the database. Its collections keep their rows, and get the status `error`.
 */

/**
 * @template {StreamStateDefinition} State
 * @template {Record<string, ActionDefinition>} Actions
 * @typedef {object} Options
 * @property {Connection} connection The result of `connect`. It provides the URLs and the token.
 * @property {string} path The stream's path below the stream root, without percent-encoding.
 * @property {State} state The result of `createStateSchema`.
 * @property {(context: {db: Database<State>, stream: StreamDB<State>["stream"]}) => Actions} [actions] Returns the
 *   optimistic actions, as for `createStreamDB`. `stream` is the official client's handle. Its `append` stores
 *   an event exactly once.
 * @property {(error: Error) => void} [onError] Receives the error that has stopped the database. By default, it is
 *   logged. A refusal by the server is a `ReadError`.
 */

/**
 * Load the rows of a stream into TanStack DB collections, and keep them up to date until `close` or a permanent error.
 *
 * A stream that does not exist has no rows. If the stream is recreated, or no longer has the events that the page has
 * missed, the rows are loaded again into the same collections.
 *
 * Throws a `TypeError` if an option is invalid.
 * @template {StreamStateDefinition} State
 * @template {Record<string, ActionDefinition>} [Actions={}]
 * @param {Options<State, Actions>} options
 * @returns {Database<State> & {actions: ActionMap<Actions>}}
 */
export function connectStreamDB({ connection, path, state, actions, onError = console.error }) {
  const [root] = getTransport(connection).roots;
  if (typeof path !== "string" || !/^[^/]/.test(path) || path.includes("://")) {
    throw new TypeError(`path must be a stream's path below the stream root, such as "rooms/1", not ${path}`);
  }
  if (Object.keys(state ?? {}).length === 0) throw new TypeError("state must be a schema with at least one collection");
  const url = root + encodePath(path);
  const official = createFedStreamDB(url, state);
  const stopped = new AbortController();

  /** @param {Error} error */
  function stop(error) {
    stopped.abort(error);
    official.db.close();
    for (const collection of Object.values(official.db.collections)) {
      // StreamDB does not expose the `markError` function that TanStack DB passes to it.
      collection._lifecycle.markError(stopped.signal.reason);
    }
  }

  async function run() {
    const types = Object.values(state).map((definition) => definition.type);
    const apply = await official.started;
    for await (const batch of followState(connection, path, url, types, stopped.signal)) {
      if (stopped.signal.aborted) return;
      apply(batch);
    }
  }

  /** @type {Database<State> & {actions: any}} */
  const db = {
    collections: official.db.collections,
    actions: {},
    async preload() {
      await Promise.allSettled(Object.values(db.collections).map((collection) => collection.preload()));
      stopped.signal.throwIfAborted();
    },
    utils: {
      async awaitTxId(txid, timeoutMs = TXID_TIMEOUT_MS) {
        if (typeof txid !== "string") throw new TypeError(`the transaction ID must be a string, not ${typeof txid}`);
        try {
          await official.db.utils.awaitTxId(txid, stopped.signal.aborted ? 0 : Math.min(timeoutMs, MAX_TIMEOUT_MS));
          return true;
        } catch {
          // An exception would tell the user that a committed write has failed.
          return false;
        }
      },
    },
    get error() {
      return stopped.signal.reason;
    },
    close: () => stop(new Error(`the database of ${path} was closed`)),
  };

  if (actions) {
    // This handle comes from StreamDB's own version of the official client, which need not be installed separately.
    const streamOptions = { url, contentType: "application/json", ...createAppendOptions(connection) };
    const { stream } = createStreamDB({ streamOptions, state: {} });
    for (const [name, definition] of Object.entries(actions({ db, stream }))) {
      db.actions[name] = createAction(definition);
    }
  }

  run().catch((error) => {
    const wasClosed = stopped.signal.aborted;
    // If a listener has closed the database during the first batch, StreamDB has marked it as ready afterwards.
    stop(error);
    if (!wasClosed) onError(error);
  });
  return db;
}

/**
 * Create a StreamDB that gets its events from the caller. Its own reader would stop permanently after a 401 or a 410.
 * @template {StreamStateDefinition} State
 * @param {string} url Identifies the collections.
 * @param {State} state
 * @returns {{db: StreamDB<State>, started: Promise<(batch: Batch) => void>}} `started` yields the function that applies
 *   a batch. That function throws if StreamDB has stopped.
 */
function createFedStreamDB(url, state) {
  /** @type {(apply: (batch: Batch) => void) => void} */
  let onStarted;
  const started = new Promise((resolve) => (onStarted = resolve));

  /** @param {{signal: AbortSignal}} options */
  function openSession({ signal }) {
    return {
      closed: Promise.resolve(),
      /** @param {(batch: {items: Batch, upToDate: boolean}) => void} subscriber */
      subscribeJson(subscriber) {
        onStarted((items) => {
          subscriber({ items, upToDate: true });
          if (signal.aborted) throw new Error(`cannot apply a change of ${url}; the console shows the cause`);
        });
      },
    };
  }

  const db = createStreamDB({ stream: /** @type {any} */ ({ url, stream: openSession }), state });
  db.preload().catch(() => {}); // This opens the session. It fails only after an error that the caller reports.
  return { db, started };
}
