import type { Chunk, Message, Part } from "./messages.js";
/** @param {Chunk[]} chunks */
export declare function toVisitorChunks(chunks: Chunk[]): Chunk[];
/** @param {Message} message */
export declare function toVisitorMessage(message: Message): {
    id: string;
    role: string;
    metadata?: any;
    parts: Part[];
};
