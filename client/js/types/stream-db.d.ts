import type { ActionDefinition, ActionMap, StreamDB, StreamStateDefinition } from "@durable-streams/state/db";
import type { Connection } from "./connection/connect.js";
export type Database<State extends StreamStateDefinition> = {
    /**
     * The TanStack DB collections, by their names in the schema.
     */
    collections: StreamDB<State>["collections"];
    /**
     * Waits until the rows have loaded. Throws `error` if the database has stopped.
     */
    preload: () => Promise<void>;
    /**
     * `awaitTxId` waits for a
     * committed transaction, and returns whether it has arrived. It returns false after the timeout, which is 5 minutes
     * by default, and if the database has stopped.
     */
    utils: {
        awaitTxId: (txid: string, timeoutMs?: number) => Promise<boolean>;
    };
    /**
     * The reason why the database has stopped.
     */
    error: Error | undefined;
    /**
     * Stops the database. Its collections keep their rows, and get the status `error`.
     */
    close: () => void;
};
export type Options<State extends StreamStateDefinition, Actions extends Record<string, ActionDefinition>> = {
    /**
     * The result of `connect`. It provides the URLs and the token.
     */
    connection: Connection;
    /**
     * The stream's path below the stream root, without percent-encoding.
     */
    path: string;
    /**
     * The result of `createStateSchema`.
     */
    state: State;
    /**
     * Returns the
     * optimistic actions, as for `createStreamDB`. `stream` is the official client's handle. Its `append` stores
     * an event exactly once.
     */
    actions?: (context: {
        db: Database<State>;
        stream: StreamDB<State>["stream"];
    }) => Actions;
    /**
     * Receives the error that has stopped the database. By default, it is
     * logged. A refusal by the server is a `ReadError`.
     */
    onError?: (error: Error) => void;
};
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
export declare function connectStreamDB<State extends StreamStateDefinition, Actions extends Record<string, ActionDefinition> = {}>({ connection, path, state, actions, onError }: Options<State, Actions>): Database<State> & {
    actions: ActionMap<Actions>;
};
