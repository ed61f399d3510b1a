import { LeaseKeeper } from "../lease-keeper.js";
import { Transcript } from "./transcript.js";
import type { Chat, ChatStore } from "../chats/store.js";
import type { Chunk, Message } from "./messages.js";
/** One request's view of a stored chat. */
export declare class ChatLog {
    #private;
    transcript: Transcript;
    /** @type {Chunk | undefined} The chunk that has ended the newest response. */
    terminal: Chunk | undefined;
    /**
     * @param {ChatStore} store
     * @param {Chat} chat
     */
    constructor(store: ChatStore, chat: Chat);
    /**
     * Read a chat. One that does not exist has no messages.
     * @param {ChatStore} store
     * @param {Chat} chat
     */
    static read(store: ChatStore, chat: Chat): Promise<ChatLog>;
    /** Whether the newest response is in flight. */
    get isStreaming(): boolean;
    /**
     * Store a new conversation atomically, after stopping the response in flight.
     * @param {(id: string) => Message[] | Promise<Message[]>} change Takes the ID of the record, and returns the
     *   conversation. It is called again whenever the chat has changed.
     * @param {{leaseSeconds: number}} [response] Creates the stream of a response that extends the last message. Without
     *   it, the change is an update by the backend.
     * @returns {Promise<{messages: Message[], lease?: LeaseKeeper}>} The conversation that was stored, and the lease of
     *   the response. The caller must pass the lease to a writer at once.
     */
    commit(change: (id: string) => Message[] | Promise<Message[]>, response?: {
        leaseSeconds: number;
    }): Promise<{
        messages: Message[];
        lease?: LeaseKeeper;
    }>;
    /** Update the title, and delete the streams of responses whose messages are in the log. Each commit repeats this. */
    tidy(): Promise<void>;
}
