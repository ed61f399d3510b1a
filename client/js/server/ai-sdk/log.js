// The storage of an AI SDK chat: a log with one record per request, and a stream for each recent response.
//
// Each record includes the result of the previous response, so a reader needs only the log, the newest response and the
// few responses that were too large to copy. Reads enforce no size limit, so that a chat can always be opened.
import { ignoreMissing, ignoreUnwritable, RequestError } from "../chats/errors.js";
import { requireSupportedFormat } from "../chats/format-version.js";
import { isSame, MAX_CHAT_BYTES } from "../chats/json.js";
import { alignResponse } from "../chats/lifetime.js";
import { ChatBusyError } from "../chats/members.js";
import { childPath, createId } from "../chats/store.js";
import { ClusterError } from "../cluster.js";
import { encodeUtf8 } from "../encoding.js";
import { LeaseKeeper } from "../lease-keeper.js";
import { compactResponse, READ_GRACE_MS } from "./compaction.js";
import { ERROR_CHUNK, endChunks, MessageBuilder, startChunk } from "./messages.js";
import { STALE_TEXT } from "./requests.js";
import { stopResponse } from "./responses.js";
import { Transcript } from "./transcript.js";

/** @import { Chat, ChatStore } from "../chats/store.js" */
/** @import { Chunk, Message } from "./messages.js" */
/** @import { RecordHeader } from "./transcript.js" */

const MAX_COMMIT_ATTEMPTS = 20;
/** The size of the largest result that is copied to the log. A larger one might not fit into an append. */
const MAX_COPIED_BYTES = 256 * 1024;

/** One request's view of a stored chat. */
export class ChatLog {
  #store;
  #chat;
  /** @type {string | undefined} The offset up to which the log has been read, if the log exists. */
  #tail;
  /** The size of the log and of the retained results. */
  #loggedBytes = 0;
  transcript = new Transcript();
  /** @type {Chunk | undefined} The chunk that has ended the newest response. */
  terminal;

  /**
   * @param {ChatStore} store
   * @param {Chat} chat
   */
  constructor(store, chat) {
    this.#store = store;
    this.#chat = chat;
  }

  /**
   * Read a chat. One that does not exist has no messages.
   * @param {ChatStore} store
   * @param {Chat} chat
   */
  static async read(store, chat) {
    const log = new ChatLog(store, chat);
    await log.#refresh();
    return log;
  }

  /** Whether the newest response is in flight. */
  get isStreaming() {
    return this.transcript.result !== undefined && !this.terminal;
  }

  /**
   * Throw a `ChatBusyError` if another user's response is in flight.
   * @param {string} user
   */
  requireAvailable(user) {
    const { result } = this.transcript;
    if (result && this.isStreaming && !this.transcript.belongsTo(result, user)) throw new ChatBusyError();
  }

  /**
   * Store a new conversation atomically, after stopping the response in flight.
   * @param {(id: string) => Message[] | Promise<Message[]>} change Takes the ID of the record, and returns the
   *   conversation. It is called again whenever the chat has changed.
   * @param {Pick<RecordHeader, "user" | "isAttempt">} [author]
   * @param {{leaseSeconds: number}} [response] Creates the stream of a response that extends the last message. Without
   *   it, the change is an update by the backend.
   * @returns {Promise<{messages: Message[], lease?: LeaseKeeper}>} The conversation that was stored, and the lease of
   *   the response. The caller must pass the lease to a writer at once.
   */
  async commit(change, author, response) {
    for (let attempt = 0; attempt < MAX_COMMIT_ATTEMPTS; attempt++) {
      const id = createId();
      // This comes first, so that a rejected request stops and creates nothing.
      const messages = await change(id);
      if (!response && isSame(messages, this.transcript.messages)) return { messages };
      const record = this.#encode(messages, { responseId: id, isUpdate: !response, ...author });
      await this.#chat.meter?.pause();
      if (this.#tail === undefined) {
        await this.#store.create(this.#chat, titleOf(messages));
      } else if (this.isStreaming) {
        await stopResponse(this.#store.cluster, childPath(this.#chat, this.transcript.newestId));
      } else if (response) {
        await this.#chat.meter?.beginWrite(record.length);
        const lease = new LeaseKeeper(this.#store.cluster, childPath(this.#chat, id));
        const isStored = await lease.renewDuring(async () => {
          // The lease starts before the log refers to the response, so that no crash leaves it open forever.
          const initial = [startChunk(messages[messages.length - 1])];
          await this.#store.createChild(this.#chat, id, { ...response, initial, final: endChunks(ERROR_CHUNK) });
          try {
            await alignResponse(this.#store, this.#chat, id);
          } catch (error) {
            // If this fails too, the lease ends the response.
            await this.#store.cluster.request("DELETE", childPath(this.#chat, id), { timeoutMs: 0 }).catch(() => {});
            throw error;
          }
          return this.#append(record, id);
        });
        if (isStored) return { messages, lease };
      } else if (await this.#append(record, id)) {
        return { messages };
      }
      await this.#refresh();
    }
    const text = response ? STALE_TEXT : `cannot update chat "${this.#chat.id}": it keeps changing; try again`;
    throw new RequestError(text, 409);
  }

  /**
   * Restore what the newest response has removed, if it is a regeneration that has failed before any output.
   * The caller must know that no backend will continue the response. A chat that has changed meanwhile stays as is.
   * @param {(error: unknown) => void} onError Receives a failure to wake the idle pages.
   */
  async undoFailedRegeneration(onError) {
    const { transcript } = this;
    if (!transcript.planRestoration()) return;
    try {
      await this.commit(() => transcript.planRestoration() ?? transcript.messages);
      await this.#refresh();
      await this.tidy().catch(onError);
    } catch (error) {
      ignoreUnwritable(error);
    }
  }

  /** Update the title, and delete the streams of responses whose messages are in the log. Each commit repeats this. */
  async tidy() {
    try {
      await this.#readRecords();
    } catch (error) {
      // The chat was deleted and created again.
      if (error instanceof ClusterError && error.code === "offset_gone") return;
      throw error;
    }
    const { messages, responseIds, retainedIds, compacted } = this.transcript;
    await this.#store.setTitle(this.#chat, titleOf(messages)).catch(ignoreMissing);
    const copiedIds = [...responseIds.slice(0, -2), ...compacted.keys()].filter((id) => !retainedIds.includes(id));
    if (copiedIds.length === 0) return;
    const copiedPaths = new Set(copiedIds.map((id) => childPath(this.#chat, id)));
    const streams = await this.#store.listStreams(childPath(this.#chat, ""));
    const changedAtMs = streams.map((stream) => Date.parse(stream.lastAppendAt ?? stream.createdAt));
    const cutoffMs = Math.max(...changedAtMs) - READ_GRACE_MS;
    const expired = streams.filter(({ path }, index) => copiedPaths.has(path) && changedAtMs[index] <= cutoffMs);
    for (const { path } of expired) await this.#store.cluster.request("DELETE", path).catch(ignoreMissing);
  }

  /**
   * @param {Message[]} messages
   * @param {RecordHeader} header A record without a user may exceed the size limit, so that any chat can be moderated.
   */
  #encode(messages, header) {
    const { resultBytes, compacted, newestId } = this.transcript;
    const retainsResult = resultBytes > MAX_COPIED_BYTES && !compacted.has(newestId);
    const record = this.transcript.toRecord(messages, { ...header, retainsResult });
    const body = encodeUtf8(JSON.stringify(record));
    const sizeBytes = this.#loggedBytes + body.length + (retainsResult ? resultBytes : 0);
    if (sizeBytes > MAX_CHAT_BYTES && header.user !== undefined) {
      const limit = `${MAX_CHAT_BYTES / 2 ** 20} MiB`;
      throw new RequestError(`The chat would exceed ${limit}. Send a smaller message, or start a new chat.`, 413);
    }
    return body;
  }

  /**
   * Append a record, unless the log has grown since it was read. Return whether the record was stored.
   * @param {Uint8Array<ArrayBuffer>} body
   * @param {string} id
   */
  async #append(body, id) {
    const { cluster } = this.#store;
    const headers = { "Stream-Expected-Offset": String(this.#tail) };
    let rejection;
    try {
      await cluster.request("POST", this.#chat.path, { headers, body });
      return true;
    } catch (error) {
      // If the outcome is unknown, the response's stream stays, and its lease ends it.
      if (!(error instanceof ClusterError) || error.isTemporary) throw error;
      if (error.code !== "offset_mismatch") rejection = error;
    }
    // A rejection can be the answer to a retry whose first attempt was committed.
    await this.#readRecords();
    if (this.transcript.responseIds.includes(id)) return true;
    await cluster.request("DELETE", childPath(this.#chat, id)).catch(ignoreMissing);
    if (rejection) throw rejection;
    return false;
  }

  /** Read the new records and the newest response. */
  async #refresh() {
    await this.#readRecords();
    do {
      const { extendedMessage, compacted, newestId } = this.transcript;
      this.terminal = compacted.get(newestId);
      if (!extendedMessage || this.terminal) return;
      const builder = await this.#readResponse();
      if (builder) {
        if (!builder.terminal || !builder.hasProgress) return;
        await compactResponse(this.#store, this.#chat, builder);
      }
      // A new record has the result of a response that was compacted or deleted.
    } while (await this.#readRecords());
  }

  /** Apply the new records, and return whether there were any. */
  async #readRecords() {
    const { transcript } = this;
    const previousTail = this.#tail;
    try {
      for await (const streamPage of this.#store.readPages(this.#chat, this.#chat.path, this.#tail)) {
        for (const record of streamPage.items) {
          requireSupportedFormat(record);
          if (transcript.retainsResult(record)) {
            await this.#readResponse();
            this.#loggedBytes += transcript.resultBytes;
          }
          transcript.apply(record);
        }
        this.#loggedBytes += streamPage.sizeBytes;
        this.#tail = streamPage.nextOffset;
      }
    } catch (error) {
      ignoreMissing(error);
    }
    return this.#tail !== previousTail;
  }

  /** Read the response to the last applied record. Return its builder, unless its stream is missing. */
  async #readResponse() {
    const { transcript } = this;
    const builder = new MessageBuilder(/** @type {Message} */ (transcript.extendedMessage));
    let exists = true;
    try {
      for await (const streamPage of this.#store.readPages(this.#chat, childPath(this.#chat, transcript.newestId))) {
        await builder.feed(streamPage.items, streamPage.isClosed);
      }
    } catch (error) {
      ignoreMissing(error);
      await builder.feed([], true);
      exists = false;
    }
    transcript.result = await builder.build();
    this.terminal = builder.terminal;
    return exists ? builder : undefined;
  }
}

/** @param {Message[]} messages */
function titleOf(messages) {
  const parts = messages.find(({ role }) => role === "user")?.parts ?? [];
  return parts.flatMap((part) => (part.type === "text" ? [part.text] : [])).join(" ");
}
