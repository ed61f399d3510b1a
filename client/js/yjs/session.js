// The synchronization of one document.
//
// The official provider reads the document and exchanges awareness states. It mishandles failures, so it never sees
// one: its requests are retried until they succeed, and a permanent error destroys it. It also drops updates that it
// cannot send. It therefore works on a replica of the server's document, and local updates go through an outbox.

import * as Y from "yjs";
import { DocumentError } from "./errors.js";
import { Outbox } from "./outbox.js";
import { BatchingProvider, PROVIDER_ORIGIN } from "./provider.js";
import { ignoreRequest, interceptRequests } from "./provider-fetch.js";
import { DocumentClient } from "./requests.js";
import { encodeSource, readSources } from "./sources.js";

/** @import { Awareness } from "y-protocols/awareness" */
/** @import { Connection } from "../connection/connect.js" */

const CLOSE_TIMEOUT_MS = 5000;
const SERVICE_PATTERN = /^(?!\.\.?$)[\w.-]+$/;
const NAME_PATTERN = /^[\w-]+(\/[\w-]+)*$/;

/**
 * @typedef {object} YjsOptions
 * @property {Connection} connection The result of `connect`. It provides the URLs and the token.
 * @property {string} service The name of a group of documents: ASCII letters, digits, `_`, `-` and `.`.
 * @property {string} name The document's name: ASCII letters, digits, `_`, `-` and `/`.
 * @property {Y.Doc} doc The local document. It may already have content, for example from IndexedDB.
 * @property {Awareness} [awareness] The names and cursors to exchange with the other participants.
 * @property {boolean} [create] Whether to create the document if it is missing at the start. The default is true.
 *   It has no effect if `doc` is a copy, which means that a session has loaded a document of this name into it. A copy
 *   of a deleted document fails with status 404, even if the name is in use again.
 * @property {boolean} [readOnly] Whether to only read the document, and never to create or change it. Pass true if the
 *   token lacks the `append` scope, because Yjs and editors can make changes of their own.
 * @property {(state: YjsState, error?: Error) => void} [onStateChange] Receives each new state, and with `failed` the
 *   error. Without this function, the error is logged.
 */

/**
 * The state of a session. It is `connecting` until the document is loaded. After that, it is `saving` while the server
 * lacks local changes, and otherwise `synced`. It is `reconnecting` while a failure delays reads or writes. `failed`
 * and `closed` are final.
 * @typedef {"connecting" | "saving" | "synced" | "reconnecting" | "failed" | "closed"} YjsState
 */

/**
 * @typedef {object} YjsSession
 * @property {YjsState} state The current state.
 * @property {Error | undefined} error The cause of the state `failed`. It is a `DocumentError` if the server refused.
 * @property {boolean} hasUnsavedChanges Whether the server may lack local changes. If so, the browser asks the user
 *   before it leaves the page, until `close` is called.
 * @property {Awareness | undefined} awareness The option of the same name, for editors that expect a provider.
 * @property {() => Promise<void>} whenSynced Waits until the document is loaded and all local changes are stored. It
 *   keeps waiting during an outage, and rejects if the session has failed or is closed.
 * @property {() => Promise<void>} close Waits up to 5 seconds for unsaved changes, and ends the session. Rejects if
 *   they could not be stored. They remain in `doc`, and a new session sends them.
 */

/**
 * Keep a Yjs document synchronized with the server. Remote updates have the session as their transaction origin.
 *
 * Throws a `TypeError` if an option is invalid.
 * @param {YjsOptions} options
 * @returns {YjsSession}
 */
export function connectYjs(options) {
  validate(options);
  return new Session(options);
}

/** @implements {YjsSession} */
class Session {
  /** @type {Error | undefined} */
  error;
  #isLoaded = false;
  #isStopped = false;
  /** @type {YjsState} */
  #reportedState = "connecting";
  /** @type {{resolve: () => void, reject: (error: Error) => void}[]} The callers of `whenSynced`. */
  #waiters = [];
  /** @type {Promise<void> | undefined} */
  #closing;
  /** @type {ReturnType<Awareness["getLocalState"]>} The local awareness state while the page is in the history cache. */
  #hiddenAwarenessState = null;
  #options;
  /** `SERVICE/NAME`. */
  #path;
  #client;
  #outbox;
  #replica;
  #provider;
  #releaseRequests;

  /** @param {YjsOptions} options */
  constructor(options) {
    const { connection, service, name, doc, awareness } = options;
    this.#options = options;
    this.#path = `${service}/${name}`;
    this.awareness = awareness;
    this.#client = new DocumentClient(connection, service, name, () => this.#report());
    this.#outbox = new Outbox({
      append: (body) => this.#client.append(body),
      onEmpty: () => this.#report(),
      onError: (error) => this.#stop(error),
    });

    this.#replica = new Y.Doc({ gc: doc.gc, gcFilter: doc.gcFilter });
    // After a remote transaction, Yjs deletes redundant formatting. The replica must make no changes of its own.
    this.#replica.on("beforeObserverCalls", (transaction) => {
      transaction.local = true;
    });

    const { providerOptions, release } = interceptRequests((url, init) => this.#serveProvider(url.searchParams, init));
    this.#releaseRequests = release;
    this.#provider = new BatchingProvider({
      ...providerOptions,
      doc: this.#replica,
      docId: name,
      awareness,
      liveMode: "long-poll",
      connect: false,
    });
    this.#provider.on("error", (error) => this.#stop(error));
    this.#provider
      .connect()
      .then(() => this.#finishLoading())
      .catch((error) => this.#stop(error));
    globalThis.addEventListener?.("beforeunload", this.#onBeforeUnload);
    globalThis.addEventListener?.("pagehide", this.#onPageHide);
    globalThis.addEventListener?.("pageshow", this.#onPageShow);
    this.#report();
  }

  /** @returns {YjsState} */
  get state() {
    if (this.#isStopped) return this.error ? "failed" : "closed";
    if (this.#client.isFailing) return "reconnecting";
    if (!this.#isLoaded) return "connecting";
    return this.#outbox.isEmpty ? "synced" : "saving";
  }

  get hasUnsavedChanges() {
    if (this.#options.readOnly) return false;
    return this.#isLoaded ? !this.#outbox.isEmpty : this.#options.doc.store.clients.size > 0;
  }

  /** @returns {Promise<void>} */
  whenSynced() {
    return new Promise((resolve, reject) => {
      this.#waiters.push({ resolve, reject });
      this.#report();
    });
  }

  close() {
    this.#closing ??= this.#close();
    return this.#closing;
  }

  async #close() {
    const timer = setTimeout(() => this.#stop(), CLOSE_TIMEOUT_MS);
    try {
      if (this.hasUnsavedChanges) await this.whenSynced();
    } catch (cause) {
      throw new Error(`document ${this.#options.name} was closed with unsaved changes`, { cause });
    } finally {
      clearTimeout(timer);
      this.#stop();
      this.#options.doc.off("update", this.#onLocalUpdate);
      globalThis.removeEventListener?.("beforeunload", this.#onBeforeUnload);
    }
  }

  /**
   * Answer a request of the provider.
   * @param {URLSearchParams} query
   * @param {RequestInit} init
   */
  async #serveProvider(query, init) {
    const isAwareness = query.has("awareness");
    if (isAwareness && init.method === "POST") {
      // Awareness is optional, so a rejected update does not end the session.
      await this.#client.publish(query, /** @type {Uint8Array<ArrayBuffer>} */ (init.body)).catch((error) => {
        if (!this.#isStopped) console.error(error);
      });
      return ignoreRequest(init);
    }
    if (this.#isStopped) return ignoreRequest(init);
    try {
      if (init.method === "PUT") {
        const { doc, create = true, readOnly } = this.#options;
        const isDraft = readSources(doc, this.#path).length === 0;
        if (create && isDraft && !readOnly) await this.#client.create();
        return new Response();
      }
      // Without a redirect, the provider reads from the start, which includes the snapshot.
      if (query.get("offset") === "snapshot") return new Response();
      // The retained updates show at once who is present.
      if (isAwareness && query.get("offset") === "now") query.set("offset", "-1");
      // The provider aborts its read when the page is hidden. Its signal is ignored, because the provider never reads
      // again if two consecutive reads are aborted.
      return await this.#client.read(query);
    } catch (error) {
      this.#stop(/** @type {Error} */ (error));
      return ignoreRequest(init);
    }
  }

  /** Exchange the differences between the replica and the local document, and from then on each update. */
  #finishLoading() {
    if (this.#isStopped) return;
    const { doc, readOnly } = this.#options;
    const replica = this.#replica;
    // The record reaches `doc` together with the remote content, and before the outbox sends anything.
    Y.applyUpdate(replica, encodeSource(this.#path, this.#client.streamId), PROVIDER_ORIGIN);
    this.#stopIfReplaced();
    if (this.#isStopped) return;
    const remoteChanges = Y.encodeStateAsUpdate(replica, Y.encodeStateVector(doc));
    if (!readOnly) {
      // A difference includes all deletions. The replica's event has only those that the server lacks.
      replica.on("update", this.#onLocalUpdate);
      Y.applyUpdate(replica, Y.encodeStateAsUpdate(doc, Y.encodeStateVector(replica)), PROVIDER_ORIGIN);
      replica.off("update", this.#onLocalUpdate);
    }
    doc.on("update", this.#onLocalUpdate);
    this.#isLoaded = true;
    replica.on("update", this.#onRemoteUpdate);
    this.#onRemoteUpdate(remoteChanges);
    this.#report();
  }

  /** Fail if `doc` has content from another document of the same name. */
  #stopIfReplaced() {
    const { doc } = this.#options;
    const serverSources = readSources(this.#replica, this.#path);
    if (readSources(doc, this.#path).every((source) => serverSources.includes(source))) return;
    const message = "the local copy came from another document of this name (to save it, use another name)";
    const problem = { status: 404, code: "document_replaced", message };
    this.#stop(new DocumentError(`synchronize document ${this.#path}`, problem));
  }

  /** @type {(update: Uint8Array, origin: unknown) => void} */
  #onLocalUpdate = (update, origin) => {
    if (origin === this) return;
    // The update can be a stored copy that has loaded late, or that another tab has written.
    this.#stopIfReplaced();
    if (this.#options.readOnly) return;
    this.#outbox.push(update);
    // The user can edit after a failure. One unsent update is enough for `hasUnsavedChanges`.
    if (this.#isStopped) this.#options.doc.off("update", this.#onLocalUpdate);
    this.#report();
  };

  /** @param {Uint8Array} update */
  #onRemoteUpdate = (update) => {
    try {
      Y.applyUpdate(this.#options.doc, update, this);
    } catch (error) {
      // An observer has failed after the update was applied. The provider would skip the rest of its page.
      console.error(error);
    }
  };

  /** @param {Event} event */
  #onBeforeUnload = (event) => {
    if (this.hasUnsavedChanges) event.preventDefault();
  };

  #onPageHide = () => {
    this.#hiddenAwarenessState = this.awareness?.getLocalState() ?? null;
    this.awareness?.setLocalState(null);
  };

  #onPageShow = () => {
    if (this.#hiddenAwarenessState) this.awareness?.setLocalState(this.#hiddenAwarenessState);
    this.#hiddenAwarenessState = null;
  };

  /** Tell the application about changes. The calls are deferred, so that they never interrupt a transaction. */
  #report() {
    queueMicrotask(() => {
      if (this.#isStopped) {
        const error = this.error ?? new Error(`document ${this.#options.name} is closed`);
        for (const { reject } of this.#waiters.splice(0)) reject(error);
      } else if (this.#isLoaded && this.#outbox.isEmpty) {
        for (const { resolve } of this.#waiters.splice(0)) resolve();
      }
      const { state } = this;
      if (state === this.#reportedState) return;
      // The other participants may have missed the local awareness state, or dropped it during the outage.
      const hasRecovered = this.#reportedState === "reconnecting" && !this.#isStopped;
      this.#reportedState = state;
      if (hasRecovered) this.awareness?.setLocalState(this.awareness.getLocalState());
      if (this.#options.onStateChange) this.#options.onStateChange(state, this.error);
      else if (this.error) console.error(this.error);
    });
  }

  /** @param {Error} [error] */
  #stop(error) {
    if (this.#isStopped) return;
    this.#isStopped = true;
    this.error = error;
    this.#client.stop();
    this.#replica.off("update", this.#onRemoteUpdate);
    globalThis.removeEventListener?.("pagehide", this.#onPageHide);
    globalThis.removeEventListener?.("pageshow", this.#onPageShow);
    // The provider clears the local awareness state to announce the departure. A later session needs it.
    const awarenessState = this.awareness?.getLocalState() ?? null;
    this.#provider.destroy();
    this.awareness?.setLocalState(awarenessState);
    // The provider starts its last requests in the current task.
    setTimeout(this.#releaseRequests);
    this.#report();
  }
}

/** @param {YjsOptions} options */
function validate({ service, name, doc }) {
  if (typeof service !== "string" || !SERVICE_PATTERN.test(service)) {
    throw new TypeError(`service must consist of ASCII letters, digits, "_", "-" and ".": ${JSON.stringify(service)}`);
  }
  if (typeof name !== "string" || !NAME_PATTERN.test(name)) {
    const rule = 'segments of ASCII letters, digits, "_" and "-", separated by "/"';
    throw new TypeError(`name must consist of ${rule}: ${JSON.stringify(name)}`);
  }
  if (!(doc instanceof Y.Doc)) {
    throw new TypeError("doc must be a Y.Doc; if it is one, make sure that only one copy of yjs is installed");
  }
}
