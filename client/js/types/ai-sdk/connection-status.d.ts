import type { ConnectionState } from "../ai-sdk.js";
/** @import { ConnectionState } from "../ai-sdk.js" */
export declare class ConnectionStatus {
    #private;
    /** Whether the last observer has left. A chat that has never been connected still receives its own answers. */
    isReleased: boolean;
    get isObserved(): boolean;
    /**
     * Add an observer, and return a function that removes it.
     * @param {(state: ConnectionState) => void} [onChange]
     */
    observe(onChange?: (state: ConnectionState) => void): () => void;
    /** @param {ConnectionState} state */
    report(state: ConnectionState): void;
}
