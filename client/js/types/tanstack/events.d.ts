export type Part = {
    type: string;
    id?: string;
    toolCallId?: string;
};
export type Message = {
    id: string;
    role: string;
    parts?: Part[];
    metadata?: unknown;
};
export type Interrupt = {
    metadata?: Record<string, {
        interruptedRunId?: string;
    }>;
};
export type ChatEvent = {
    type: string;
    runId?: string;
    messageId?: string;
    parentMessageId?: string;
    toolCallId?: string;
    role?: string;
    messages?: Message[];
    /**
     * The text of an error.
     */
    message?: string;
    /**
     * The name of a custom event.
     */
    name?: string;
    /**
     * The value of a custom event.
     */
    value?: unknown;
    /**
     * The request that has started a response.
     */
    requestId?: string;
    /**
     * The text with which a response has failed before its first run.
     */
    error?: string;
    outcome?: {
        type: string;
        interrupts?: Interrupt[];
    };
};
/** @typedef {{type: string, id?: string, toolCallId?: string}} Part */
/** @typedef {{id: string, role: string, parts?: Part[], metadata?: unknown}} Message */
/** @typedef {{metadata?: Record<string, {interruptedRunId?: string}>}} Interrupt */
/**
 * @typedef {object} ChatEvent
 * @property {string} type
 * @property {string} [runId]
 * @property {string} [messageId]
 * @property {string} [parentMessageId]
 * @property {string} [toolCallId]
 * @property {string} [role]
 * @property {Message[]} [messages]
 * @property {string} [message] The text of an error.
 * @property {string} [name] The name of a custom event.
 * @property {unknown} [value] The value of a custom event.
 * @property {string} [requestId] The request that has started a response.
 * @property {string} [error] The text with which a response has failed before its first run.
 * @property {{type: string, interrupts?: Interrupt[]}} [outcome]
 */
export declare const RESPONSE_STARTED = "durable-streams.response-started";
export declare const RESPONSE_ENDED = "durable-streams.response-ended";
export declare const MESSAGES_REPLACED = "durable-streams.messages-replaced";
export declare const COMPACTED = "durable-streams.compacted";
export declare const TERMINAL_TYPES: string[];
export declare const MESSAGE_START_TYPES: string[];
/** The end of a run after which a request keeps waiting for another run. The same run can be replayed later. */
export declare const INTERMEDIATE: {
    type: string;
    finishReason: string;
    outcome: undefined;
};
/** The end of a run after which TanStack AI neither executes tools nor asks for approvals. */
export declare const CANCELLED: {
    type: string;
    finishReason: string;
    outcome: {
        type: string;
    };
};
/** @param {ChatEvent} event */
export declare function customName(event: ChatEvent): string | undefined;
/**
 * Return the messages of a snapshot that the page's requests include. TanStack AI omits activities, and merges a message
 * that has only reasoning into the next answer.
 * @param {Message[]} messages
 */
export declare function listShown(messages: Message[]): Message[];
/**
 * Return a run that fails without a message.
 * @param {string} runId
 * @param {string} message
 * @returns {ChatEvent[]}
 */
export declare function failedRun(runId: string, message: string): ChatEvent[];
/**
 * Bind the interrupts of an event to a page's request. TanStack AI cannot resolve those that name another run.
 * @param {ChatEvent} event
 * @param {string} interruptedRunId
 */
export declare function bindInterrupts(event: ChatEvent, interruptedRunId: string): ChatEvent;
