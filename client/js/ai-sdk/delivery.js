// The delivery of one response to a `Chat`.
import { abortReason } from "../connection/abort.js";
import { metadataOf } from "./conversation.js";

/** @import { UIMessageChunk } from "ai" */
/** @import { Conversation } from "./conversation.js" */
/** @import { OpenResponse } from "./routes.js" */

const TERMINAL_TYPES = ["finish", "abort", "error"];

/**
 * - `open`: The `Chat` is waiting for chunks.
 * - `complete`: It has received the end of the response.
 * - `aborted`: It has stopped reading, as after `stop()`.
 * - `broken`: The connection has failed.
 * - `cancelled`: The adapter has ended the delivery.
 * @typedef {"open" | "complete" | "aborted" | "broken" | "cancelled"} DeliveryState
 */

/** A stream for a `Chat`, which exists before its response begins, and can be ended at any time. */
export class Delivery {
  /** @type {DeliveryState} */
  state = "open";
  /** The ID of the response, once that has begun. */
  responseId = "";
  /** @type {ReadableStreamDefaultController<UIMessageChunk> | undefined} */
  #controller;
  /** @type {OpenResponse["reader"] | undefined} */
  #reader;
  #hasFinalStatus = false;
  #conversation;

  /**
   * @param {string} answerId The ID of the message that the response writes.
   * @param {Conversation} conversation It learns of each chunk.
   */
  constructor(answerId, conversation) {
    this.answerId = answerId;
    this.#conversation = conversation;
    /** @type {UnderlyingDefaultSource<UIMessageChunk>} */
    const source = {
      start: (controller) => {
        this.#controller = controller;
      },
      pull: () => this.#pull().catch((error) => this.#end("broken", error)),
    };
    /** It buffers nothing, so that no chunk of a cancelled response reaches the page. */
    this.stream = new ReadableStream(source, { highWaterMark: 0 });
  }

  /** @param {AbortSignal | undefined} signal The signal that the `Chat` has passed to its transport. */
  abortOn(signal) {
    signal?.addEventListener("abort", () => this.#end("aborted", abortReason(signal)));
  }

  /**
   * Deliver a response, or close it if the delivery has already ended.
   * @param {OpenResponse} response
   */
  begin({ answer, start, reader }) {
    this.responseId = metadataOf(answer).responseId ?? "";
    this.#reader = reader;
    if (this.state === "open") this.#enqueue(start);
    else this.#closeConnection();
  }

  /** @param {Error} error The error for the `Chat` to show. With the default, it becomes ready instead. */
  cancel(error = new DOMException("The page has stopped receiving this response.", "AbortError")) {
    this.#end("cancelled", error);
  }

  async #pull() {
    if (!this.#reader) return;
    const { value: chunk } = await this.#reader.read();
    if (!chunk) throw new TypeError("network error: the connection was closed during the answer");
    if (this.state === "open") this.#enqueue(chunk);
  }

  /** @param {UIMessageChunk} chunk */
  #enqueue(chunk) {
    if ("messageMetadata" in chunk) {
      const { responseStatus } = metadataOf({ metadata: chunk.messageMetadata });
      if (responseStatus) this.#hasFinalStatus = responseStatus !== "streaming";
    }
    this.#conversation.recordChunk(this.answerId, chunk);
    this.#controller?.enqueue(chunk);
    if (!TERMINAL_TYPES.includes(chunk.type)) return;
    // A backend that cannot read the cluster also sends an error, although the answer may continue.
    this.state = this.#hasFinalStatus ? "complete" : "broken";
    this.#controller?.close();
    // The browser can reuse a connection only if the body was read to its end.
    this.#reader?.read().catch(() => {});
  }

  /**
   * @param {DeliveryState} state
   * @param {unknown} error
   */
  #end(state, error) {
    if (this.state !== "open") return;
    this.state = state;
    this.#controller?.error(error);
    this.#closeConnection();
  }

  #closeConnection() {
    this.#reader?.cancel().catch(() => {});
  }
}
