// The writing of one response to a chat's stream.
import { sleep } from "../../connection/abort.js";
import { AnswerWriter, hasEnded, SHUTDOWN_MESSAGE } from "../answer-writer.js";
import { ignoreMissing, RequestError } from "../chats/errors.js";
import { childPath } from "../chats/store.js";
import { ClusterError } from "../cluster.js";
import { LeaseKeeper } from "../lease-keeper.js";
import { isDiscardable } from "./compaction.js";
import { FAILED, ResponseEncoder } from "./events.js";
import { ChatLog, producerHeaders } from "./log.js";

/** @import { Generate } from "../answer-writer.js" */
/** @import { ChatBackend } from "../chats/backend.js" */
/** @import { Chat } from "../chats/store.js" */
/** @import { Event } from "./events.js" */

/** How long open pages can still read the events that a compaction has discarded. */
const TRIM_DELAY_MS = 10_000;
/** How long the end of a response may take after its lease should have expired. */
const END_TIMEOUT_MS = 60_000;

/**
 * Compact a chat, if that is worthwhile.
 * @param {ChatBackend} backend
 * @param {Chat} chat
 * @param {ChatLog} log
 * @param {AbortSignal} shutdownSignal Ends the delay before the trim.
 */
export async function compactChat(backend, chat, log, shutdownSignal) {
  const offset = await log.compact();
  if (!offset) return;
  await sleep(TRIM_DELAY_MS, shutdownSignal).catch(() => {});
  await backend.store.cluster.request("PATCH", chat.path, { headers: { "Stream-Trim-Before": offset } });
}

/**
 * Wait until a response whose writer has returned has also ended in the store, and read its chat.
 * @param {ChatBackend} backend
 * @param {Chat} chat
 * @param {string} responseId
 */
export async function readAfterEnd(backend, chat, responseId) {
  for (;;) {
    const log = await ChatLog.read(backend, chat);
    if (log.transcript.activeId !== responseId) return log;
    // A stop request may still hold the lease. Otherwise, its expiry appends the error.
    await backend.store.read(
      chat,
      chat.path,
      { offset: log.tail, live: "long-poll" },
      AbortSignal.timeout(backend.leaseSeconds * 1000 + END_TIMEOUT_MS),
    );
  }
}

/**
 * End a response if it is in flight.
 * @param {ChatBackend} backend
 * @param {Chat} chat
 * @param {string} responseId
 * @param {Event} terminal
 */
export async function endResponse(backend, chat, responseId, terminal) {
  const log = await ChatLog.read(backend, chat);
  await log.endResponse(responseId, terminal);
}

/**
 * Return whether the chat's stream does not know the producer of a started response. That producer has stored the
 * request and holds a lease, so the chat must have been deleted and created again.
 * @param {unknown} error
 */
function isUnknownProducer(error) {
  if (!(error instanceof ClusterError)) return false;
  if (error.code === "sequence_gap") return error.details.expected === 0;
  return error.code === "lease_not_held";
}

/** The writer of a response that `ChatLog.startResponse` has started. */
export class ResponseWriter {
  hasDiscardableEvents = false;
  #backend;
  #chat;
  #responseId;
  #encoder;
  /** The step that the lease's final message ends. */
  #finalStep = 0;

  /**
   * @param {ChatBackend} backend
   * @param {Chat} chat
   * @param {string} responseId
   */
  constructor(backend, chat, responseId) {
    this.#backend = backend;
    this.#chat = chat;
    this.#responseId = responseId;
    this.#encoder = new ResponseEncoder({ threadId: chat.id, runId: responseId }, backend);
    this.lease = new LeaseKeeper(backend.store.cluster, chat.path, producerHeaders(responseId));
  }

  /** Make the expiry of the lease end the run with an error. This must precede the reply, after which a page waits. */
  async prepare() {
    const headers = this.lease.renewalHeaders;
    try {
      await this.#backend.store.cluster.request("PATCH", this.#chat.path, { headers, body: this.#finalMessage() });
    } catch (error) {
      if (isUnknownProducer(error)) throw new RequestError("The chat was deleted.", 409);
      // Another request may have stopped the response already.
      if (!(error instanceof ClusterError && error.code === "producer_fenced")) throw error;
    }
  }

  /**
   * Store the model's events, and list the chat as generating meanwhile.
   * @param {AbortSignal} shutdownSignal Fails the response.
   * @param {Generate} generate
   */
  async write(shutdownSignal, generate) {
    const producer = producerHeaders(this.#responseId);
    const writer = new AnswerWriter(this.#backend.store.cluster, this.#chat.path, {
      appendHeaders: async () => producer,
      lease: this.lease,
      shutdownSignal,
      endHeaders: { "Stream-Lease": "release" },
      firstSequence: 1,
      ticksPerAppend: this.#chat.meter?.ticksPerAppend,
      finishType: "end",
      toStored: ({ events }) => events,
      storeFailure: () => endResponse(this.#backend, this.#chat, this.#responseId, FAILED),
      planFinalMessage: () => (this.#finalStep < this.#encoder.step ? { before: this.#finalMessage() } : {}),
    });
    const ended = new AbortController();
    this.#backend.runInBackground(this.#markGenerating(ended.signal).catch(ignoreMissing));
    const source = writer.toSource((signal) => {
      signal.addEventListener("abort", () => ended.abort());
      return this.#encode(generate, signal);
    });
    try {
      await source.next().catch(ignoreMissing);
    } catch (error) {
      if (!isUnknownProducer(error)) throw error;
    } finally {
      ended.abort();
    }
  }

  /**
   * Yield groups of events, each of which is stored atomically.
   * @param {Generate} generate
   * @param {AbortSignal} signal
   */
  async *#encode(generate, signal) {
    const encoder = this.#encoder;
    const isShuttingDown = this.#backend.watchShutdown();
    yield { events: encoder.start() };
    try {
      for await (const event of await generate(signal)) {
        // After a stop, the writer discards what it receives, and waits for the source's callbacks.
        const events = signal.aborted ? [event] : encoder.encode(event);
        this.hasDiscardableEvents ||= events.some(isDiscardable);
        if (events.length > 0) yield { events };
      }
      const events = encoder.finish();
      const isAborted = events.some(({ outcome }) => outcome?.type === "cancelled");
      if (isAborted && isShuttingDown() && !signal.aborted) throw new Error(SHUTDOWN_MESSAGE);
      yield { type: "end", events };
    } catch (error) {
      if (signal.aborted) throw error;
      this.#backend.onError(error);
      yield { type: "end", events: encoder.interrupt(FAILED) };
    }
  }

  #finalMessage() {
    this.#finalStep = this.#encoder.step;
    return JSON.stringify(this.#encoder.interrupt(FAILED));
  }

  /**
   * Keep an empty stream open under the chat, because a listing does not show the leases of producers.
   * @param {AbortSignal} signal
   */
  async #markGenerating(signal) {
    const { store, leaseSeconds } = this.#backend;
    const path = childPath(this.#chat, this.#responseId);
    const lease = new LeaseKeeper(store.cluster, path);
    try {
      await lease.renewDuring(() => store.createChild(this.#chat, this.#responseId, { leaseSeconds }));
      await lease.sendHeartbeats(signal);
    } catch (error) {
      if (!signal.aborted && !hasEnded(error)) throw error;
    } finally {
      await store.cluster.request("DELETE", path).catch(ignoreMissing);
    }
  }
}
