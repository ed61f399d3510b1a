/** A queue that stores updates in order, with one request at a time. */
export declare class Outbox {
    #private;
    /**
     * @param {object} options
     * @param {(body: Uint8Array<ArrayBuffer>) => Promise<void>} options.append Rejects only after a permanent error.
     * @param {() => void} options.onEmpty
     * @param {(error: Error) => void} options.onError Receives the error after which nothing more is sent.
     */
    constructor(options: {
        append: (body: Uint8Array<ArrayBuffer>) => Promise<void>;
        onEmpty: () => void;
        onError: (error: Error) => void;
    });
    get isEmpty(): boolean;
    /** @param {Uint8Array} update */
    push(update: Uint8Array): void;
}
