import type { ConnectionState } from "./connect.js";
import type { Transport } from "./transport.js";
export type Health = {
    deadline: number;
    unavailableSince: Map<string, number>;
};
/**
 * A multiplexed request. It is reopened whenever it ends or a read is added.
 *
 * Each set of credentials has one, or several if a firewall limits the size of a request.
 */
export declare class Multiplexer {
    #private;
    key: string;
    /** @type {ConnectionState} */
    state: ConnectionState;
    /**
     * @param {Transport} transport
     * @param {string} key Identifies the credentials.
     * @param {RequestInit} init
     */
    constructor(transport: Transport, key: string, init: RequestInit);
    /** @param {number} entryBytes */
    hasRoomFor(entryBytes: number): boolean;
    /**
     * Add a read, and return a function that removes it. The multiplexer ends with its last read.
     * @param {any} read An instance of a subclass of `Entry`.
     */
    add(read: any): () => void;
}
