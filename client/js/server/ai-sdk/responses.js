// The stream of one AI SDK response: writing it, stopping it, and sending it to a page.
import { AnswerWriter, hasEnded, SHUTDOWN_MESSAGE } from "../answer-writer.js";
import { ACCESS_ENDED_TEXT, waitForAccessEnd } from "../chats/access.js";
import { isMissing } from "../chats/errors.js";
import { exceedsDepth, isObject, MAX_DEPTH } from "../chats/json.js";
import { childPath } from "../chats/store.js";
import { ChunkBatch } from "../chunk-batch.js";
import { ClusterError } from "../cluster.js";
import { encodeUtf8 } from "../encoding.js";
import { compactResponse } from "./compaction.js";
import {
  ABORT_CHUNK,
  ERROR_CHUNK,
  endChunks,
  isPlainDelta,
  isValidChunk,
  MessageBuilder,
  TERMINAL_STATUSES,
} from "./messages.js";
import { TruncationDetector } from "./truncation.js";
import { toVisitorChunks } from "./visitors.js";

/** @import { ChatBackend } from "../chats/backend.js" */
/** @import { Chat, ChatStore } from "../chats/store.js" */
/** @import { RequestMeter } from "../chats/user-limits.js" */
/** @import { Cluster } from "../cluster.js" */
/** @import { LeaseKeeper } from "../lease-keeper.js" */
/** @import { Chunk, Message } from "./messages.js" */
/** @import { ResponseMeter } from "./progress.js" */

const SSE_HEADERS = {
  "Content-Type": "text/event-stream",
  // Without no-transform, a compressing server such as Next.js buffers the whole HTTP response.
  "Cache-Control": "no-store, no-transform",
  "X-Accel-Buffering": "no",
  "X-Vercel-AI-UI-Message-Stream": "v1",
};
const DONE_EVENT = "data: [DONE]\n\n";
/** The longest silence on a connection to a page. `createChat` assumes a dead network after 13 seconds. */
const KEEP_ALIVE_INTERVAL_MS = 5000;
/** The maximum nesting of a chunk. Pages send its content back, a few levels deep in each later request. */
const MAX_CHUNK_DEPTH = MAX_DEPTH - 10;
/** How long a writer retries each read of its own response. It outlasts a long poll. */
const READ_TIMEOUT_MS = 120_000;
/** The reason for aborting a read whose user has lost access. */
const ACCESS_ENDED = new Error(ACCESS_ENDED_TEXT);
const CLOSE_HEADERS = { "Stream-Closed": "true" };
/** The type of the item that carries a response's terminal chunk to the writer, which stores it with the close. */
const END = "end";
/** The chunks with which a source begins a step or a tool call. */
const NEW_WORK_TYPES = ["start-step", "tool-input-start", "tool-input-available"];

/**
 * Store the chunks of a model call in a response's stream, and close that stream.
 * @param {ChatBackend} backend
 * @param {string} path
 * @param {{lease: LeaseKeeper, meter?: RequestMeter, responseMeter: ResponseMeter, shutdownSignal: AbortSignal}} resources
 * @param {(signal: AbortSignal) => any} generate
 * @param {{requireFinishReason?: boolean}} [options]
 */
export async function writeResponse(backend, path, resources, generate, { requireFinishReason = true } = {}) {
  const { lease, meter, responseMeter, shutdownSignal } = resources;
  const { cluster } = backend.store;
  const isShuttingDown = backend.watchShutdown();
  const writer = new AnswerWriter(cluster, path, {
    appendHeaders: async () => ({ "Producer-Id": "answer", "Producer-Epoch": "0" }),
    lease,
    shutdownSignal,
    ticksPerAppend: meter?.ticksPerAppend,
    endHeaders: CLOSE_HEADERS,
    finishType: END,
    toStored: (chunk) => (chunk.type === END ? endChunks(chunk.terminal) : [chunk]),
    needsCommit: trackToolSteps(),
    async storeFailure() {
      await endResponse(cluster, path, ERROR_CHUNK);
    },
  });
  const source = writer.toSource(async (signal) => {
    // Once the writer has aborted the signal, an abort chunk only confirms that.
    const isAbortFailure = () => isShuttingDown() && !signal.aborted;
    const modelCall = new AbortController();
    signal.addEventListener("abort", () => modelCall.abort(signal.reason));
    const chunks = await generate(modelCall.signal);
    return toStoredChunks(chunks, responseMeter, isAbortFailure, modelCall, requireFinishReason);
  });
  try {
    await source.next();
  } catch (error) {
    // The user has deleted the chat.
    if (!isMissing(error)) throw error;
  }
}

/**
 * Return a function that receives each chunk, and returns whether it ends a step with tool results.
 *
 * The writer waits for the commit of such a step. A backend that is cut off from the cluster would otherwise run all
 * remaining tools, while another backend continues the answer and runs them too.
 * @returns {(chunk: Chunk) => boolean}
 */
function trackToolSteps() {
  let hasResults = false;
  return ({ type }) => {
    if (type.startsWith("tool-output-")) hasResults = true;
    if (type !== "finish-step" || !hasResults) return false;
    hasResults = false;
    return true;
  };
}

/**
 * Check the chunks of a model call, and yield those to store.
 * @param {any} source
 * @param {ResponseMeter} meter
 * @param {() => boolean} isAbortFailure Whether an abort chunk that arrives now is the result of a shutdown.
 * @param {AbortController} modelCall Cancels the source.
 * @param {boolean} requireFinishReason
 */
async function* toStoredChunks(source, meter, isAbortFailure, modelCall, requireFinishReason) {
  if (typeof source?.[Symbol.asyncIterator] !== "function") {
    throw new TypeError(
      "generate must return a stream of UI message chunks, such as streamText(...).toUIMessageStream()",
    );
  }
  /** @type {Chunk} */
  let terminal = { type: "finish" };
  let isInterrupted = false;
  const truncation = new TruncationDetector({ isVersion6: await isVersion6Installed() });
  for await (const chunk of source) {
    if (terminal.type !== "finish") {
      // Pages stop at an error or an abort, so nothing more is stored. The source may still end and run its callbacks.
      if (!NEW_WORK_TYPES.includes(chunk?.type)) continue;
      // The SDK's loop continues after some errors. Its tools would run without a record, and later run again.
      modelCall.abort();
      break;
    }
    meter.add(chunk, await measure(chunk));
    truncation.observe(chunk);
    if (chunk.type === "abort") isInterrupted = isAbortFailure();
    const { messageMetadata, ...rest } = chunk;
    if (TERMINAL_STATUSES.has(chunk.type)) terminal = rest;
    // The stream already has a start chunk, with the ID of the stored message.
    else if (chunk.type !== "start" && chunk.type !== "message-metadata") yield rest;
    if (isObject(messageMetadata)) {
      const allowed = { ...messageMetadata, responseId: undefined, responseStatus: undefined };
      yield { type: "message-metadata", messageMetadata: allowed };
    }
  }
  if (isInterrupted) throw new Error(SHUTDOWN_MESSAGE);
  if (requireFinishReason && !modelCall.signal.aborted) truncation.requireComplete();
  yield { type: END, terminal };
}

/** Return whether the application has AI SDK 6. The package exports no version, but only 7 knows this reason. */
async function isVersion6Installed() {
  return !(await isValidChunk({ type: "finish", finishReason: "interrupted" }));
}

/**
 * Return the approximate size of a chunk. Throw if a page could not read it, or could not send it back.
 * @param {any} chunk
 */
async function measure(chunk) {
  // Validating each token would be too slow.
  if (isObject(chunk) && isPlainDelta(chunk)) return (chunk.delta ?? chunk.inputTextDelta).length;
  if (exceedsDepth(chunk, MAX_CHUNK_DEPTH)) {
    throw new RangeError(`a "${chunk.type}" chunk is nested more than ${MAX_CHUNK_DEPTH} levels deep`);
  }
  const text = JSON.stringify(chunk ?? null);
  if (!(await isValidChunk(JSON.parse(text)))) {
    throw new TypeError(
      `generate must return UI message chunks, as toUIMessageStream() does; got ${text.slice(0, 200)}`,
    );
  }
  return encodeUtf8(text).length;
}

/**
 * Stop a response for all readers, unless it has ended. Its writer notices that within about a second.
 * @param {Cluster} cluster
 * @param {string} path
 * @returns {Promise<boolean>} False if the response may have ended before.
 */
export async function stopResponse(cluster, path) {
  try {
    return await endResponse(cluster, path, ABORT_CHUNK);
  } catch (error) {
    if (!(error instanceof ClusterError && [413, 429, 507].includes(error.status))) throw error;
    // A stop must work even if nothing more can be stored.
    await endResponse(cluster, path);
    return false;
  }
}

/**
 * Close the stream of a response, unless it has ended. A retry finds the stream closed, so it stores nothing twice.
 * @param {Cluster} cluster
 * @param {string} path
 * @param {Chunk} [terminal]
 * @returns {Promise<boolean>} False if the cluster has refused the request because the response has ended.
 */
async function endResponse(cluster, path, terminal) {
  const body = terminal && JSON.stringify(endChunks(terminal));
  try {
    await cluster.request("POST", path, { headers: CLOSE_HEADERS, body });
    return true;
  } catch (error) {
    if (!hasEnded(error)) throw error;
    return false;
  }
}

/**
 * Read a response until it has ended. If its writer could not end it, the expiry of the lease does.
 * @param {ChatStore} store
 * @param {Chat} chat
 * @param {Message} message The message that the response extends.
 * @param {AbortSignal} [signal] It replaces the timeout of each read.
 */
export async function readToEnd(store, chat, message, signal) {
  const path = childPath(chat, message.metadata.responseId);
  const builder = new MessageBuilder(message);
  let offset = "-1";
  while (!builder.terminal) {
    const streamPage = await store.read(
      chat,
      path,
      { offset, live: "long-poll" },
      signal ?? AbortSignal.timeout(READ_TIMEOUT_MS),
    );
    await builder.feed(streamPage.items, streamPage.isClosed);
    offset = streamPage.nextOffset;
  }
  return builder;
}

/**
 * Return a complete UI message stream.
 * @param {Chat} chat
 * @param {Chunk[]} chunks
 */
export function replayResponse(chat, chunks) {
  return new Response(encodeEvents(chat, chunks) + DONE_EVENT, { headers: SSE_HEADERS });
}

/**
 * Return a UI message stream that has the chunks of `replay`, and then follows a response to its end.
 * @param {{store: ChatStore, onError: (error: unknown) => void}} backend
 * @param {Chat} chat
 * @param {Message} message The message that the response extends.
 * @param {Chunk[]} replay
 * @param {() => Promise<boolean>} [hasAccess] A check to repeat. If it refuses, the stream ends with an error.
 */
export function followResponse({ store, onError }, chat, message, replay, hasAccess) {
  const path = childPath(chat, message.metadata.responseId);
  const builder = new MessageBuilder(message);
  const reading = new AbortController();
  const streamPages = store.follow(chat, path, "-1", reading.signal);
  /** @type {ReturnType<typeof setInterval> | undefined} */
  let timer;
  if (hasAccess) waitForAccessEnd(hasAccess, reading.signal, onError).then(() => reading.abort(ACCESS_ENDED));

  async function readChunks() {
    try {
      const { value: streamPage } = await streamPages.next();
      reading.signal.throwIfAborted();
      const chunks = await builder.feed(streamPage ? streamPage.items : [], !streamPage);
      if (!builder.terminal) return chunks;
      await streamPages.return();
      // This precedes the last chunk, so that the page's next load reads no progress updates.
      await compactResponse(store, chat, builder).catch(onError);
      return chunks;
    } catch (error) {
      if (reading.signal.reason === ACCESS_ENDED) {
        builder.terminal = { type: "error", errorText: ACCESS_ENDED_TEXT };
        return [builder.terminal];
      }
      reading.signal.throwIfAborted();
      if (!isMissing(error)) onError(error);
      builder.terminal = ERROR_CHUNK;
      return [ERROR_CHUNK];
    }
  }

  const body = new ReadableStream({
    start(controller) {
      if (replay.length > 0) controller.enqueue(encodeUtf8(encodeEvents(chat, replay)));
    },
    async pull(controller) {
      timer = setInterval(() => controller.enqueue(encodeUtf8(": keep-alive\n\n")), KEEP_ALIVE_INTERVAL_MS);
      let events = "";
      try {
        while (events === "") events = encodeEvents(chat, await readChunks());
      } finally {
        clearInterval(timer);
      }
      controller.enqueue(encodeUtf8(events + (builder.terminal ? DONE_EVENT : "")));
      if (!builder.terminal) return;
      reading.abort();
      controller.close();
    },
    cancel() {
      clearInterval(timer);
      reading.abort();
    },
  });
  return new Response(body, { headers: SSE_HEADERS });
}

/**
 * Encode the chunks that the reader of a chat may receive. Adjacent deltas are merged, because a page of AI SDK 6
 * renders after each chunk.
 * @param {Chat} chat
 * @param {Chunk[]} chunks
 */
function encodeEvents(chat, chunks) {
  const visible = chat.isShared ? toVisitorChunks(chunks) : chunks;
  const batch = new ChunkBatch();
  for (const chunk of visible) batch.add(chunk);
  const events = batch.take().map((json) => `data: ${json}\n\n`);
  return events.join("");
}
