import type { History } from "./backend.js";
import type { ChatEvent, Message } from "./events.js";
/** @import { History } from "./backend.js" */
/** @import { ChatEvent, Message } from "./events.js" */
export declare class UnsentQuestions {
    #private;
    get isEmpty(): boolean;
    /**
     * Return the messages to send. The questions go with the page's next question, but not with tool answers.
     * @param {Message[]} messages
     * @param {boolean} isQuestion
     */
    arrange(messages: Message[], isQuestion: boolean): Message[];
    /**
     * Keep the questions of a request that has failed.
     * @param {string} requestId
     * @param {Message[]} messages
     * @param {Message | undefined} newQuestion
     */
    keep(requestId: string, messages: Message[], newQuestion: Message | undefined): void;
    clear(): void;
    /**
     * Return the messages of a history, followed by the questions that are still not stored.
     * @param {History} history
     */
    appendTo({ messages, requestIds }: History): Message[];
    /**
     * Record events, and return whether the page needs a new history to keep the questions at its end.
     * @param {ChatEvent[]} events
     */
    observe(events: ChatEvent[]): boolean;
}
