export type Cluster = import("./cluster.js").Cluster;
export type Generate = import("./answer-writer.js").Generate;
/**
 * Create the stream of one AI SDK answer, and return the options for `toDurableStreamResponse` of
 * `@durable-streams/aisdk-transport`. Each chunk is then stored once. If the model call or the backend fails, or the
 * cluster rejects a chunk, the answer ends with an `error` chunk. Unfinished tool calls get an error before it.
 * @param {Cluster} cluster
 * @param {string} path A new path for each answer, without percent-encoding.
 * @param {Generate} generate Returns UI message chunks.
 * @param {{leaseSeconds?: number, ttlSeconds?: number, readUrl?: string | URL, requireFinishReason?: boolean}} [options]
 *   The answer fails `leaseSeconds` (by default 30) after the backend's last request. Its stream is deleted after
 *   `ttlSeconds` without a read or write, and by default never. Pages read at `readUrl`, which defaults to the stream's
 *   URL. A truncated model stream fails the answer, unless `requireFinishReason` is false.
 * @returns {Promise<{source: AsyncIterable<never>, stream: {writeUrl: string, readUrl?: string | URL,
 *   headers: Record<string, string | (() => Promise<string>)>, createIfMissing: false}}>}
 * @throws {ClusterError} The stream was not created, for example because it exists or a quota is exhausted.
 */
export declare function protectAnswer(cluster: Cluster, path: string, generate: Generate, options?: {
    leaseSeconds?: number;
    ttlSeconds?: number;
    readUrl?: string | URL;
    requireFinishReason?: boolean;
}): Promise<{
    source: AsyncIterable<never>;
    stream: {
        writeUrl: string;
        readUrl?: string | URL;
        headers: Record<string, string | (() => Promise<string>)>;
        createIfMissing: false;
    };
}>;
/**
 * End an AI SDK answer with an `abort` chunk, unless it has ended. Unfinished tool calls get an error before it. Any
 * backend process can call this. The process that writes the answer cancels its model call within about a second.
 * @param {Cluster} cluster
 * @param {string} path The path that was passed to `protectAnswer`.
 * @throws {ClusterError} The answer may still be running.
 */
export declare function stopAnswer(cluster: Cluster, path: string): Promise<void>;
/**
 * Start a run in the stream of a TanStack AI chat, and return the options for `toDurableChatSessionResponse` of
 * `@durable-streams/tanstack-ai-transport`. Each event is then stored once. If the model call or the backend fails, or
 * the cluster rejects an event, the run ends with `RUN_ERROR`. A run that is still in flight is stopped first.
 * @param {Cluster} cluster
 * @param {string} path The chat's path, without percent-encoding. The stream is created if necessary, and stays open.
 * @param {(signal: AbortSignal, prompt: any[]) => ReturnType<Generate>} generate Returns AG-UI events. Pass `prompt` to
 *   the model: it is `messages` without the unfinished state of interrupted answers.
 * @param {{messages?: any[], leaseSeconds?: number, ttlSeconds?: number, requireFinishReason?: boolean}} [options]
 *   `messages` are the UI messages that the run answers. They become the conversation of every page, also after an edit
 *   or a regeneration. The run fails `leaseSeconds` (by default 30) after the backend's last request. If this call
 *   creates the stream, it is deleted after `ttlSeconds` without a read or write, and by default never. A run that ends
 *   without `RUN_FINISHED` fails, unless `requireFinishReason` is false.
 * @returns {Promise<{newMessages: any[], responseStream: AsyncIterable<never>, stream: {writeUrl: string,
 *   fetchClient: typeof fetch, createIfMissing: false}}>}
 * @throws {ClusterError} The run has not started. The code is `producer_fenced` if a concurrent run has won.
 */
export declare function protectChatRun(cluster: Cluster, path: string, generate: (signal: AbortSignal, prompt: any[]) => ReturnType<Generate>, options?: {
    messages?: any[];
    leaseSeconds?: number;
    ttlSeconds?: number;
    requireFinishReason?: boolean;
}): Promise<{
    newMessages: any[];
    responseStream: AsyncIterable<never>;
    stream: {
        writeUrl: string;
        fetchClient: typeof fetch;
        createIfMissing: false;
    };
}>;
/**
 * End the run in flight of a TanStack AI chat, if there is one, with a cancelled `RUN_FINISHED`. Any backend process
 * can call this. The process that writes the run cancels its model call within about a second.
 * @param {Cluster} cluster
 * @param {string} path The path that was passed to `protectChatRun`.
 * @throws {ClusterError} The run may still be in flight.
 */
export declare function stopChatRun(cluster: Cluster, path: string): Promise<void>;
