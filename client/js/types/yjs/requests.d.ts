import type { Connection } from "../connection/connect.js";
/** The client of one document. Its methods retry until they succeed, fail permanently or are stopped. */
export declare class DocumentClient {
    #private;
    /**
     * @param {Connection} connection
     * @param {string} service
     * @param {string} name
     * @param {() => void} onChange Called when `isFailing` may have changed.
     */
    constructor(connection: Connection, service: string, name: string, onChange: () => void);
    /** Whether a failure delays the document's reads or writes. */
    get isFailing(): boolean;
    /** The ID of the document that was read. It is empty until the first read has succeeded. */
    get streamId(): string;
    /** End all requests. */
    stop(): void;
    /** Create the document, unless it exists. */
    create(): Promise<void>;
    /** @param {Uint8Array<ArrayBuffer>} body */
    append(body: Uint8Array<ArrayBuffer>): Promise<void>;
    /**
     * Read one page of the document or of its awareness stream, or start a live read.
     * @param {URLSearchParams} query
     */
    read(query: URLSearchParams): Promise<Response>;
    /**
     * Publish an awareness update.
     * @param {URLSearchParams} query
     * @param {Uint8Array<ArrayBuffer>} body
     */
    publish(query: URLSearchParams, body: Uint8Array<ArrayBuffer>): Promise<Response>;
}
