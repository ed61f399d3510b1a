import type { Backend, History } from "./backend.js";
import type { ChatEvent, Message } from "./events.js";
export type Run = {
    runId: string;
    clientTools?: object[];
    resume?: {
        interruptId: string;
    }[];
    headers?: Record<string, string>;
};
export type Outcome = {
    state: "accepted";
    history: History;
} | {
    state: "settled";
} | {
    state: "retryable" | "withheld" | "failed";
    error: unknown;
};
export declare class Session {
    #private;
    /** @param {Backend} backend */
    constructor(backend: Backend);
    /** @param {Error} error */
    isOutdated(error: Error): boolean;
    /** @param {AbortSignal} signal */
    subscribe(signal: AbortSignal): AsyncGenerator<ChatEvent, void, unknown>;
    /**
     * @param {Message[]} messages
     * @param {object | undefined} data
     * @param {Run} run
     */
    send(messages: Message[], data: object | undefined, run: Run): Promise<void>;
    stop(): Promise<void>;
}
