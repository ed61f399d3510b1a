// The stream of a TanStack AI chat. A request is stored with the start of its response in one conditional append, so
// requests are serialized across processes. Each response has a producer, whose ID is the response ID.
import { hasEnded } from "../answer-writer.js";
import { ignoreMissing, ignoreUnwritable, isMissing, RequestError } from "../chats/errors.js";
import { FORMAT_VERSION } from "../chats/format-version.js";
import { MAX_CHAT_BYTES } from "../chats/json.js";
import { isOwnResponse } from "../chats/members.js";
import { createId } from "../chats/store.js";
import { ClusterError, readIdentityHeaders } from "../cluster.js";
import { encodeUtf8 } from "../encoding.js";
import { LeaseKeeper } from "../lease-keeper.js";
import { RetainedEvents } from "./compaction.js";
import {
  COMPACTED,
  customEvent,
  customName,
  FAILED,
  RESPONSE_ENDED,
  RESPONSE_STARTED,
  requireSupportedEvents,
  STOPPED,
} from "./events.js";
import { planUndo } from "./requests.js";
import { Transcript } from "./transcript.js";

/** @import { ChatBackend } from "../chats/backend.js" */
/** @import { Chat, Page } from "../chats/store.js" */
/** @import { Event } from "./events.js" */
/** @import { Message } from "./transcript.js" */

/** The maximum number of attempts to store a request while other requests change the chat. */
const MAX_ATTEMPTS = 20;
/** The producer epoch that fences the writer of a response, whose epoch is 0. */
const STOP_EPOCH = 1;
/** The number of requests that a history lists, so that a page can recognize one whose reply it has lost. */
const RECENT_REQUEST_COUNT = 10;
/** A compaction copies the retained events, so it must free more than their size, and more than this. */
const MIN_DISCARDED_BYTES = 64 * 1024;

/**
 * Return whether a read has failed because a compaction has removed its offset. A chat that was deleted and created
 * again gives the same status, but starts at position 0.
 * @param {unknown} error
 */
function isTrimmed(error) {
  if (!(error instanceof ClusterError && error.status === 410)) return false;
  return /_0*[1-9]/.test(error.headers.get("stream-first-offset") ?? "");
}

/**
 * @param {string} responseId
 * @param {number} [epoch]
 */
export function producerHeaders(responseId, epoch = 0) {
  return { "Producer-Id": responseId, "Producer-Epoch": String(epoch) };
}

/** The events of a chat up to the offset `tail`, and the writes that depend on them. */
export class ChatLog {
  transcript = new Transcript();
  tail = "-1";
  #sizeBytes = 0;
  #retained = new RetainedEvents();
  /** The latest response before the latest compaction. */
  #compactedId = "";
  #backend;
  #chat;

  /**
   * @param {ChatBackend} backend
   * @param {Chat} chat
   */
  constructor(backend, chat) {
    this.#backend = backend;
    this.#chat = chat;
  }

  /**
   * Read a chat. A missing one is empty.
   * @param {ChatBackend} backend
   * @param {Chat} chat
   * @returns {Promise<ChatLog>}
   */
  static async read(backend, chat) {
    const log = new ChatLog(backend, chat);
    try {
      await log.#catchUp();
    } catch (error) {
      if (isTrimmed(error)) return ChatLog.read(backend, chat);
      if (!isMissing(error) || chat.isShared) throw error;
      return new ChatLog(backend, chat);
    }
    return log;
  }

  /**
   * Read a chat, and create it if it is missing.
   * @param {ChatBackend} backend
   * @param {Chat} chat
   */
  static async open(backend, chat) {
    const log = await ChatLog.read(backend, chat);
    await log.createIfMissing();
    return log;
  }

  async createIfMissing() {
    if (this.tail !== "-1") return;
    await this.#backend.store.create(this.#chat, "");
    await this.#catchUp();
  }

  get #retainedBytes() {
    return this.#sizeBytes - this.#retained.discardedBytes;
  }

  get needsCompaction() {
    return this.#retained.discardedBytes > Math.max(MIN_DISCARDED_BYTES, this.#retainedBytes);
  }

  /**
   * Append a copy of the retained events if that is worthwhile, and if the chat is idle and unchanged.
   * @returns {Promise<string | undefined>} The offset of the copy, before which the stream can be trimmed.
   */
  async compact() {
    if (!this.needsCompaction || this.transcript.activeId) return undefined;
    const body = JSON.stringify({ ...customEvent(COMPACTED, this.#retained.toArray()), formatVersion: FORMAT_VERSION });
    try {
      await this.#request("POST", { "Stream-Expected-Offset": this.tail }, body);
      return this.tail;
    } catch (error) {
      if (error instanceof ClusterError && error.code === "offset_mismatch") return undefined;
      throw error;
    }
  }

  /**
   * Return the initial state of a page. The page must replay a response that is in flight or waits for it, in order to
   * execute its tools or to ask for approval.
   * @param {string} after The `lastResponseId` of the history that the page already has.
   */
  async history(after) {
    const { messages, activeId, latestId, interrupts, pendingCalls, error, hasSnapshot } = this.transcript;
    const isPending = activeId !== "" || interrupts.size > 0 || pendingCalls.size > 0;
    // A visitor must not replay what a snapshot has replaced.
    if (isPending && !(hasSnapshot && this.#chat.isShared)) return this.historyBefore(latestId, after);
    return { ...this.#describe(messages, latestId, after), offset: this.tail, isPending: activeId !== "", error };
  }

  /**
   * Return the state from which a page replays a response.
   * @param {string} responseId
   * @param {string} after
   */
  async historyBefore(responseId, after) {
    const { messages, appendOffset } = this.findStart(responseId);
    if (responseId === this.#compactedId || !appendOffset) {
      const retained = this.#retained.toArray();
      const index = retained.findIndex((event) => customName(event) === RESPONSE_STARTED && event.value === responseId);
      const events = retained.slice(index + 1);
      return { ...this.#describe(messages, responseId, after), events, offset: this.tail, isPending: true };
    }
    const { nextOffset } = await this.#backend.store.read(this.#chat, this.#chat.path, {
      offset: appendOffset,
      limit: "1",
    });
    return { ...this.#describe(messages, responseId, after), offset: nextOffset, isPending: true };
  }

  /**
   * Return the fields of a history with which a member's page handles the answers of other members.
   * @param {string} user
   */
  describeAnswer(user) {
    const { answerUser, answerState } = this.transcript;
    return { user, isOwnResponse: isOwnResponse(answerUser, user), answerState };
  }

  /** @param {string} responseId */
  findStart(responseId) {
    const start = this.transcript.starts.get(responseId);
    if (!start) throw new RequestError("The chat was deleted.", 409);
    return start;
  }

  /**
   * @param {Message[]} messages
   * @param {string} responseId
   * @param {string} after
   */
  #describe(messages, responseId, after) {
    const keep = this.transcript.countUnchanged(messages, after);
    const recentStarts = [...this.transcript.starts.values()].slice(-RECENT_REQUEST_COUNT);
    return {
      keep,
      messages: messages.slice(keep),
      path: this.#chat.path,
      lastResponseId: responseId,
      responseId,
      requestIds: recentStarts.map(({ requestId }) => requestId),
    };
  }

  /**
   * Store a page's request and start a response, whose producer then holds a lease and has used sequence number 0.
   * @param {string} responseId
   * @param {{requestId: string, user: string}} origin
   * @param {() => Promise<Event[]>} plan
   * @returns {Promise<string>} The ID of the previous response.
   */
  async startResponse(responseId, origin, plan) {
    if (this.#retainedBytes > MAX_CHAT_BYTES) throw new RequestError("The chat is too large. Start a new one.", 413);
    // A stop needs the stream's ID too, so a response must not start without it.
    const identity = await readIdentityHeaders(this.#backend.store.cluster, this.#chat.path);
    const producer = { ...producerHeaders(responseId), ...identity };
    let hasLease = false;
    const planStart = async () => {
      const events = await plan();
      // Until the response has started, the final message must not disturb another response.
      await this.#acquireLease(producer, [{ ...customEvent(RESPONSE_ENDED, responseId), error: FAILED.message }]);
      hasLease = true;
      return [...events, { ...this.#startEvent(responseId), ...origin }];
    };
    try {
      return await this.#commit(responseId, planStart, identity);
    } catch (error) {
      // If the request was stored after all, the release is a duplicate, and the lease's expiry ends the response.
      if (hasLease) this.#backend.runInBackground(this.#releaseLease(producer).catch(() => {}));
      throw error;
    }
  }

  /**
   * Store an update by the backend, unless it is empty. Its empty response makes a page stale until it has read it.
   * @param {string} updateId
   * @param {() => Event[]} plan
   */
  async update(updateId, plan) {
    await this.#commit(updateId, async () => {
      const events = plan();
      return events.length > 0 ? [...events, this.#startEvent(updateId), customEvent(RESPONSE_ENDED, updateId)] : [];
    });
  }

  /**
   * Restore what the latest response has removed, if it is a regeneration that has failed before any output.
   * The update ends with the response's error, so that pages keep showing it. If the cluster rejects the update, the
   * chat stays readable, and the next load of the history tries again.
   */
  async undoFailedRegeneration() {
    const { transcript } = this;
    const updateId = createId();
    await this.#commit(updateId, async () => {
      const events = planUndo(transcript);
      if (events.length === 0) return [];
      const end = { ...customEvent(RESPONSE_ENDED, updateId), error: transcript.error };
      return [...events, this.#startEvent(updateId), end];
    })
      .catch(ignoreUnwritable)
      .catch(this.#backend.onError);
    if (transcript.starts.has(updateId)) await this.updateTitle().catch(this.#backend.onError);
  }

  /** Store the title, which also wakes the idle polls. Call this after each change. */
  async updateTitle() {
    await this.#backend.store.setTitle(this.#chat, this.transcript.title).catch(ignoreMissing);
  }

  /**
   * End a response if it is in flight, regardless of which process writes it.
   * @param {string} responseId
   * @param {Event} terminal
   */
  async endResponse(responseId, terminal) {
    const { transcript } = this;
    if (!responseId || responseId !== transcript.activeId) return;
    const interrupt = () => transcript.openRuns.interrupt(this.#chat.id, responseId, terminal);
    const { cluster } = this.#backend.store;
    try {
      const identity = await readIdentityHeaders(cluster, this.#chat.path);
      // This fails if the transcript is from an earlier stream.
      await this.#catchUp();
      if (responseId !== transcript.activeId) return;
      // Concurrent requests share this producer, so the cluster stores only one of their batches.
      const producer = { ...producerHeaders(responseId, STOP_EPOCH), ...identity };
      const lease = new LeaseKeeper(cluster, this.#chat.path, producer);
      await lease.renewDuring(async () => {
        await this.#acquireLease(producer, interrupt());
        // The writer could append until it was fenced.
        await this.#catchUp();
        const isInFlight = responseId === transcript.activeId;
        await this.#releaseLease(producer, isInFlight ? interrupt() : undefined);
      });
    } catch (error) {
      // If the chat was compacted or created again, the response has ended.
      if (error instanceof ClusterError && error.code === "offset_gone") return;
      if (!hasEnded(error)) throw error;
    }
  }

  /**
   * Append the planned events at the tail, after stopping the response in flight. Return the previous response's ID.
   * @param {string} id
   * @param {() => Promise<Event[]>} plan
   * @param {Record<string, string>} [identity] The headers that identify the stream with the response's lease. The
   *   tail offset does not suffice, because all empty streams have the same one.
   */
  async #commit(id, plan, identity = {}) {
    const { transcript } = this;
    for (let attempt = 0; attempt < MAX_ATTEMPTS; attempt++) {
      const previousId = transcript.latestId;
      // This comes first, because a request that is rejected must not stop a response.
      const events = await plan();
      if (events.length === 0) return previousId;
      if (transcript.activeId) await this.endResponse(transcript.activeId, STOPPED);
      else await this.#appendAtTail(id, events, identity);
      await this.#catchUp();
      if (transcript.starts.has(id)) return previousId;
    }
    throw new RequestError("other requests keep changing the chat; try again", 409);
  }

  /**
   * Append events unless the chat has changed. The next read shows whether they were stored.
   * @param {string} id
   * @param {Event[]} events
   * @param {Record<string, string>} identity
   */
  async #appendAtTail(id, events, identity) {
    const headers = { ...producerHeaders(id), ...identity, "Producer-Seq": "0", "Stream-Expected-Offset": this.tail };
    const body = encodeUtf8(JSON.stringify(events));
    await this.#chat.meter?.beginWrite(body.length);
    try {
      await this.#request("POST", headers, body);
    } catch (error) {
      // A retry is fenced if the first attempt was stored, and another request has stopped its response since.
      if (!(error instanceof ClusterError && ["offset_mismatch", "producer_fenced"].includes(error.code))) throw error;
    }
  }

  /** @param {string} id */
  #startEvent(id) {
    return { ...customEvent(RESPONSE_STARTED, id), formatVersion: FORMAT_VERSION, appendOffset: this.tail };
  }

  /**
   * @param {Record<string, string>} producer
   * @param {Event[]} finalEvents
   */
  async #acquireLease(producer, finalEvents) {
    const lease = { "Stream-Lease": "acquire", "Stream-Lease-Duration": String(this.#backend.leaseSeconds) };
    await this.#request("PATCH", { ...producer, ...lease }, JSON.stringify(finalEvents));
  }

  /**
   * @param {Record<string, string>} producer
   * @param {Event[]} [events]
   */
  async #releaseLease(producer, events) {
    const headers = { ...producer, "Producer-Seq": "0", "Stream-Lease": "release" };
    await this.#request("POST", headers, events && JSON.stringify(events));
  }

  /**
   * @param {string} method
   * @param {Record<string, string>} headers
   * @param {string | Uint8Array<ArrayBuffer>} [body]
   */
  #request(method, headers, body) {
    return this.#backend.store.cluster.request(method, this.#chat.path, { headers, body });
  }

  /** @param {Page} streamPage */
  #extend({ items, nextOffset, sizeBytes }) {
    requireSupportedEvents(items);
    const events = items.flatMap((event, index) => {
      if (customName(event) !== COMPACTED) return event;
      /** @type {Event[]} */
      const copy = event.value;
      this.#compactedId = copy.filter((item) => customName(item) === RESPONSE_STARTED).at(-1)?.value;
      if (this.tail === "-1" && index === 0) return copy;
      // The stream has not been trimmed yet, so the originals have been read.
      this.#retained.discard(event);
      return [];
    });
    for (const event of events) this.#retained.add(event);
    this.transcript.extend(events);
    this.tail = nextOffset;
    this.#sizeBytes += sizeBytes;
  }

  async #catchUp() {
    for await (const streamPage of this.#backend.store.readPages(this.#chat, this.#chat.path, this.tail)) {
      if (this.tail === "-1" && !streamPage.isUpToDate) {
        // Skip the events that wait for their trim.
        const last = await this.#backend.store.read(this.#chat, this.#chat.path, { tail: "1" });
        if (last.items.length > 0 && customName(last.items[0]) === COMPACTED) return this.#extend(last);
      }
      this.#extend(streamPage);
    }
  }
}
