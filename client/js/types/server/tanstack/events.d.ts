export type Event = {
    type: string;
    [field: string]: any;
};
export type Run = {
    threadId: string;
    runId: string;
};
/** @typedef {{type: string, [field: string]: any}} Event */
/** @typedef {{threadId: string, runId: string}} Run */
export declare const RESPONSE_STARTED = "durable-streams.response-started";
export declare const RESPONSE_ENDED = "durable-streams.response-ended";
/**
 * The event that keeps the first `keep` messages, and replaces the others with the list `add`. An item of that list is
 * a message, or the ID of a stored one. `approvals` has the user's decisions, and `byBackend` marks an update.
 * `keep` does not count activities, because Python's conversation has none.
 */
export declare const MESSAGES_REPLACED = "durable-streams.messages-replaced";
/** The event whose value is a copy of all retained events before it. The stream is later trimmed up to this event. */
export declare const COMPACTED = "durable-streams.compacted";
/** The end of a failed run. Its message keeps the metadata across reloads. */
export declare const FAILED: {
    type: string;
    message: string;
    metadata: {
        error: string;
        tanstack: {
            stopReason: string;
        };
    };
};
/** The end of a stopped run. Pages do not execute its tool calls, and `toPrompt` recognizes its messages. */
export declare const STOPPED: {
    type: string;
    finishReason: string;
    outcome: {
        type: string;
    };
    metadata: {
        tanstack: {
            stopReason: string;
        };
    };
};
/**
 * @param {string} name
 * @param {unknown} value
 * @returns {Event}
 */
export declare function customEvent(name: string, value: unknown): Event;
/** @param {Event} event */
export declare function customName(event: Event): any;
/**
 * Throw a `RequestError` if stored events have a newer format. The version of a start event applies to its whole append
 * and to the response, so call this before using any of the events. An application's events cannot set the version.
 * @param {Event[]} events
 */
export declare function requireSupportedEvents(events: Event[]): void;
/** The runs of a stored response that have not ended. Python keeps the agent's IDs of runs and messages. */
export declare class OpenRuns {
    #private;
    /** @type {string | undefined} The message in progress. */
    messageId: string | undefined;
    /** @param {Event} event */
    observe({ type, threadId, runId, messageId, parentMessageId, subagentRunId }: Event): void;
    /**
     * Return the events that end the response.
     * @param {string} threadId
     * @param {string} responseId
     * @param {Event} terminal
     */
    interrupt(threadId: string, responseId: string, terminal: Event): Event[];
}
/**
 * Mark a tool's result as text if its JSON is too deeply nested to be part of a request.
 * @param {Event} event A `TOOL_CALL_RESULT`.
 */
export declare function limitResultDepth(event: Event): Event;
/** Converts the events of `generate` to the stored events of one response. */
export declare class ResponseEncoder {
    #private;
    /** The number of completed turns. */
    turn: number;
    /**
     * @param {Run} run
     * @param {{clientTools: string[], onError: (error: unknown) => void}} backend
     */
    constructor(run: Run, { clientTools, onError }: {
        clientTools: string[];
        onError: (error: unknown) => void;
    });
    /** @returns {Event[]} */
    start(): Event[];
    /**
     * @param {Event} source
     * @returns {Event[]}
     * @throws {Error} The event is invalid, or reports a failure.
     */
    encode(source: Event): Event[];
    /**
     * Return the last events after the source has ended.
     * @returns {Event[]}
     */
    finish(): Event[];
    /** @param {Event} terminal */
    interrupt(terminal: Event): Event[];
}
