import type { ChangeEvent } from "@durable-streams/state/db";
import type { Connection } from "../connection/connect.js";
export type Batch = ChangeEvent[];
/**
 * Yield batches that keep a copy of the stream's rows up to date. The first batch has all existing rows.
 * @param {Connection} connection
 * @param {string} path
 * @param {string} url The URL of that path.
 * @param {string[]} types The event types of the collections.
 * @param {AbortSignal} signal Ends the iteration.
 * @returns {AsyncGenerator<Batch, void, void>}
 * @throws {Error} The stream cannot be read, and a retry would not help.
 */
export declare function followState(connection: Connection, path: string, url: string, types: string[], signal: AbortSignal): AsyncGenerator<Batch, void, void>;
