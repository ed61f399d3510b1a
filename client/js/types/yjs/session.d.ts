import * as Y from "yjs";
import type { Awareness } from "y-protocols/awareness";
import type { Connection } from "../connection/connect.js";
export type YjsOptions = {
    /**
     * The result of `connect`. It provides the URLs and the token.
     */
    connection: Connection;
    /**
     * The name of a group of documents: ASCII letters, digits, `_`, `-` and `.`.
     */
    service: string;
    /**
     * The document's name: ASCII letters, digits, `_`, `-` and `/`.
     */
    name: string;
    /**
     * The local document. It may already have content, for example from IndexedDB.
     */
    doc: Y.Doc;
    /**
     * The names and cursors to exchange with the other participants.
     */
    awareness?: Awareness;
    /**
     * Whether to create the document if it is missing at the start. The default is true.
     * It has no effect if `doc` is a copy, which means that a session has loaded a document of this name into it. A copy
     * of a deleted document fails with status 404, even if the name is in use again.
     */
    create?: boolean;
    /**
     * Whether to only read the document, and never to create or change it. Pass true if the
     * token lacks the `append` scope, because Yjs and editors can make changes of their own.
     */
    readOnly?: boolean;
    /**
     * Receives each new state, and with `failed` the
     * error. Without this function, the error is logged.
     */
    onStateChange?: (state: YjsState, error?: Error) => void;
};
export type YjsState = "connecting" | "saving" | "synced" | "reconnecting" | "failed" | "closed";
export type YjsSession = {
    /**
     * The current state.
     */
    state: YjsState;
    /**
     * The cause of the state `failed`. It is a `DocumentError` if the server refused.
     */
    error: Error | undefined;
    /**
     * Whether the server may lack local changes. If so, the browser asks the user
     * before it leaves the page, until `close` is called.
     */
    hasUnsavedChanges: boolean;
    /**
     * The option of the same name, for editors that expect a provider.
     */
    awareness: Awareness | undefined;
    /**
     * Waits until the document is loaded and all local changes are stored. It
     * keeps waiting during an outage, and rejects if the session has failed or is closed.
     */
    whenSynced: () => Promise<void>;
    /**
     * Waits up to 5 seconds for unsaved changes, and ends the session. Rejects if
     * they could not be stored. They remain in `doc`, and a new session sends them.
     */
    close: () => Promise<void>;
};
/**
 * @typedef {object} YjsOptions
 * @property {Connection} connection The result of `connect`. It provides the URLs and the token.
 * @property {string} service The name of a group of documents: ASCII letters, digits, `_`, `-` and `.`.
 * @property {string} name The document's name: ASCII letters, digits, `_`, `-` and `/`.
 * @property {Y.Doc} doc The local document. It may already have content, for example from IndexedDB.
 * @property {Awareness} [awareness] The names and cursors to exchange with the other participants.
 * @property {boolean} [create] Whether to create the document if it is missing at the start. The default is true.
 *   It has no effect if `doc` is a copy, which means that a session has loaded a document of this name into it. A copy
 *   of a deleted document fails with status 404, even if the name is in use again.
 * @property {boolean} [readOnly] Whether to only read the document, and never to create or change it. Pass true if the
 *   token lacks the `append` scope, because Yjs and editors can make changes of their own.
 * @property {(state: YjsState, error?: Error) => void} [onStateChange] Receives each new state, and with `failed` the
 *   error. Without this function, the error is logged.
 */
/**
 * The state of a session. It is `connecting` until the document is loaded. After that, it is `saving` while the server
 * lacks local changes, and otherwise `synced`. It is `reconnecting` while a failure delays reads or writes. `failed`
 * and `closed` are final.
 * @typedef {"connecting" | "saving" | "synced" | "reconnecting" | "failed" | "closed"} YjsState
 */
/**
 * @typedef {object} YjsSession
 * @property {YjsState} state The current state.
 * @property {Error | undefined} error The cause of the state `failed`. It is a `DocumentError` if the server refused.
 * @property {boolean} hasUnsavedChanges Whether the server may lack local changes. If so, the browser asks the user
 *   before it leaves the page, until `close` is called.
 * @property {Awareness | undefined} awareness The option of the same name, for editors that expect a provider.
 * @property {() => Promise<void>} whenSynced Waits until the document is loaded and all local changes are stored. It
 *   keeps waiting during an outage, and rejects if the session has failed or is closed.
 * @property {() => Promise<void>} close Waits up to 5 seconds for unsaved changes, and ends the session. Rejects if
 *   they could not be stored. They remain in `doc`, and a new session sends them.
 */
/**
 * Keep a Yjs document synchronized with the server. Remote updates have the session as their transaction origin.
 *
 * Throws a `TypeError` if an option is invalid.
 * @param {YjsOptions} options
 * @returns {YjsSession}
 */
export declare function connectYjs(options: YjsOptions): YjsSession;
