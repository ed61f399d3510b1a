import { ReadError } from "./errors.js";
import type { ConnectionState } from "./connect.js";
import type { Transport } from "./transport.js";
export type Health = {
    deadline: number;
    unavailableSince: Map<string, number>;
};
/**
 * A multiplexed request. It is reopened whenever it ends or a read is added.
 *
 * Each set of credentials has one, or several if it has too many reads or a firewall limits the size of a request.
 */
export declare class Multiplexer {
    #private;
    key: string;
    /** @type {ConnectionState} */
    state: ConnectionState;
    /** The stream root of the latest request. */
    root: string;
    /**
     * @param {Transport} transport
     * @param {string} key Identifies the credentials.
     * @param {RequestInit} init
     */
    constructor(transport: Transport, key: string, init: RequestInit);
    get readCount(): number;
    /** @param {number} entryBytes */
    hasRoomFor(entryBytes: number): boolean;
    /** @param {ReadError} error The error with which all reads end. */
    fail(error: ReadError): void;
    /**
     * Add a read, and return a function that removes it. The multiplexer ends with its last read.
     * @param {any} read An instance of a subclass of `Entry`.
     */
    add(read: any): () => void;
}
