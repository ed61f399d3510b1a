export type Chunk = Record<string, any>;
export type Part = Record<string, any>;
export type Message = {
    id: string;
    role: string;
    metadata?: any;
    parts: Part[];
};
/** @typedef {Record<string, any>} Chunk */
/** @typedef {Record<string, any>} Part */
/** @typedef {{id: string, role: string, metadata?: any, parts: Part[]}} Message */
/** @type {Map<string, string>} A message's `responseStatus`, for each type of chunk that ends a response. */
export declare const TERMINAL_STATUSES: Map<string, string>;
export declare const ABORT_CHUNK: {
    type: string;
};
/** Pages get this text for every failure, because exceptions can contain secrets. */
export declare const ERROR_CHUNK: {
    type: string;
    errorText: string;
};
/** @param {Part} part */
export declare const toolNameOf: (part: Part) => any;
/** @param {Message} message */
export declare const startChunk: (message: Message) => {
    type: string;
    messageId: string;
    messageMetadata: any;
};
/**
 * Return whether a chunk is a delta without further fields.
 * @param {Chunk} chunk
 */
export declare function isPlainDelta(chunk: Chunk): boolean;
/**
 * Return whether the installed version of the AI SDK accepts a chunk.
 * @param {unknown} chunk
 */
export declare function isValidChunk(chunk: unknown): Promise<boolean>;
/**
 * Return the last chunks of a response that ends with a `finish`, `abort` or `error` chunk.
 * @param {Chunk} terminal
 * @returns {Chunk[]}
 */
export declare function endChunks(terminal: Chunk): Chunk[];
/**
 * The chunks of one response, and the assistant message that the AI SDK builds from them.
 *
 * Unlike the AI SDK, it continues after a chunk that refers to a missing part: a text or reasoning delta starts that
 * part, and any other chunk is skipped.
 */
export declare class MessageBuilder {
    #private;
    initial: Message;
    hasProgress: boolean;
    /** @type {Chunk | undefined} The chunk that has ended the response. */
    terminal: Chunk | undefined;
    /** @param {Message} message The message that the response extends. */
    constructor(message: Message);
    /**
     * Add stored chunks, and return the chunks that bring a page to the same state.
     *
     * Neither a stop request nor a lease knows which parts are open when it ends a response. The chunks that end those
     * parts are therefore inserted here.
     * @param {Chunk[]} chunks
     * @param {boolean} isLast Whether the response's stream has ended.
     * @returns {Promise<Chunk[]>}
     */
    feed(chunks: Chunk[], isLast: boolean): Promise<Chunk[]>;
    /** Return the message. */
    build(): Promise<Message>;
}
/**
 * Return the chunks that rebuild an assistant message. On a page, it replaces the message that has the same ID.
 * @param {Message} message
 * @returns {Promise<Chunk[]>}
 */
export declare function replayChunks(message: Message): Promise<Chunk[]>;
