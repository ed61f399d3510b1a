// Fault-tolerant options for the server helpers of the official AI SDK and TanStack AI transports.
import { AnswerWriter, hasEnded, interrupt, producerHeaders } from "./answer-writer.js";
import { ClusterError, sleep } from "./cluster.js";

/** @typedef {import("./cluster.js").Cluster} Cluster */
/** @typedef {import("./answer-writer.js").Generate} Generate */

const DEFAULT_LEASE_SECONDS = 5;
const MIN_LEASE_SECONDS = 3;
/** Pages get this text for every failure, because exceptions can contain secrets. */
const ERROR_TEXT = "The answer was interrupted.";
const ERROR_CHUNK = { type: "error", errorText: ERROR_TEXT };
const RUN_ERROR = { type: "RUN_ERROR", message: ERROR_TEXT };
const JSON_HEADERS = { "Content-Type": "application/json" };
const CLOSE_HEADERS = { "Stream-Closed": "true" };
/** A run raises the epoch by a random step below this, so that concurrent runs do not share a producer. */
const MAX_EPOCH_STEP = 2 ** 28;

/**
 * Create the stream of one AI SDK answer, and return the options for `toDurableStreamResponse` of
 * `@durable-streams/aisdk-transport`. Each chunk is then stored once. If the model call or the backend fails, or the
 * cluster rejects a chunk, the answer ends with an `error` chunk.
 * @param {Cluster} cluster
 * @param {string} path A new path for each answer, without percent-encoding.
 * @param {Generate} generate Returns UI message chunks.
 * @param {{leaseSeconds?: number, readUrl?: string | URL}} [options] The answer fails `leaseSeconds` (by default 5)
 *   after the backend's last request. Pages read at `readUrl`, which defaults to the stream's URL.
 * @returns {Promise<{source: AsyncIterable<never>, stream: {writeUrl: string, readUrl?: string | URL,
 *   headers: Cluster["headers"], createIfMissing: false}}>}
 * @throws {ClusterError} The stream was not created, for example because it exists or a quota is exhausted.
 */
export async function protectAnswer(cluster, path, generate, { leaseSeconds = DEFAULT_LEASE_SECONDS, readUrl } = {}) {
  const headers = {
    ...JSON_HEADERS,
    ...durationHeaders(leaseSeconds),
    "Stream-Lease-Final-Message": JSON.stringify(ERROR_CHUNK),
    // A retry of this request matches the existing stream, but a second answer with the same path does not.
    "Stream-Metadata": JSON.stringify({ writer: crypto.randomUUID() }),
  };
  await cluster.request("PUT", path, { headers });
  const writer = new AnswerWriter(cluster, path, 0, {
    leaseHeaders: {},
    endHeaders: CLOSE_HEADERS,
    finishType: "finish",
    serialize: (chunk) => JSON.stringify(chunk),
    storeFailure: () => closeWithError(cluster, path, leaseSeconds),
  });
  const writeUrl = cluster.urlOf(path);
  const source = writer.toSource(generate);
  return { source, stream: { writeUrl, readUrl, headers: cluster.headers, createIfMissing: false } };
}

/**
 * End an AI SDK answer with an `abort` chunk, unless it has ended. Any backend process can call this. The process that
 * writes the answer cancels its model call within about a second.
 * @param {Cluster} cluster
 * @param {string} path The path that was passed to `protectAnswer`.
 * @throws {ClusterError} The answer may still be running.
 */
export async function stopAnswer(cluster, path) {
  await interrupt(cluster, path, 0, { type: "abort" }, { headers: CLOSE_HEADERS });
}

/**
 * Start a run in the stream of a TanStack AI chat, and return the options for `toDurableChatSessionResponse` of
 * `@durable-streams/tanstack-ai-transport`. Each event is then stored once. If the model call or the backend fails, or
 * the cluster rejects an event, the run ends with `RUN_ERROR`. A run that is still in flight is stopped first.
 * @param {Cluster} cluster
 * @param {string} path The chat's path, without percent-encoding. The stream is created if necessary, and stays open.
 * @param {Generate} generate Returns AG-UI events.
 * @param {{leaseSeconds?: number}} [options] The run fails `leaseSeconds` (by default 5) after the backend's last
 *   request.
 * @returns {Promise<{responseStream: AsyncIterable<never>, stream: {writeUrl: string, fetchClient: typeof fetch,
 *   createIfMissing: false}}>}
 * @throws {ClusterError} The run has not started. The code is `producer_fenced` if a concurrent run has won.
 */
export async function protectChatRun(cluster, path, generate, { leaseSeconds = DEFAULT_LEASE_SECONDS } = {}) {
  const acquireHeaders = { ...durationHeaders(leaseSeconds), "Stream-Lease": "acquire" };
  await cluster.request("PUT", path, { headers: JSON_HEADERS }).catch((error) => {
    // The application may have created the chat with a TTL.
    if (error.code !== "config_mismatch") throw error;
  });
  const previousEpoch = await findEpoch(cluster, path);
  await stopEpoch(cluster, path, previousEpoch);
  const epoch = previousEpoch + 2 + Math.floor(Math.random() * MAX_EPOCH_STEP);
  const leaseHeaders = producerHeaders(epoch);
  const headers = { ...leaseHeaders, ...acquireHeaders };
  await cluster.request("PATCH", path, { headers, body: JSON.stringify(RUN_ERROR) });
  const writer = new AnswerWriter(cluster, path, epoch, {
    leaseHeaders,
    endHeaders: { "Stream-Lease": "release" },
    finishType: "RUN_FINISHED",
    serialize: serializeEvent,
    // If this attempt fails, the expiry of the lease appends the same event.
    storeFailure: () => interrupt(cluster, path, epoch, RUN_ERROR, { timeoutMs: 0 }).catch(() => {}),
  });

  /** @type {typeof fetch} Receives the helper's appends of `newMessages`. */
  async function fetchClient(_url, init) {
    try {
      await writer.write(await new Response(init?.body).json());
      return new Response(null, { status: 204 });
    } catch (error) {
      // The helper would retry an exception or a temporary status forever.
      const status = error instanceof ClusterError && !error.isTemporary ? error.status : 424;
      return new Response(String(error), { status });
    }
  }

  const responseStream = writer.toSource(generate);
  return { responseStream, stream: { writeUrl: cluster.urlOf(path), fetchClient, createIfMissing: false } };
}

/**
 * End the run in flight of a TanStack AI chat, if there is one, with a cancelled `RUN_FINISHED`. Any backend process
 * can call this. The process that writes the run cancels its model call within about a second.
 * @param {Cluster} cluster
 * @param {string} path The path that was passed to `protectChatRun`.
 * @throws {ClusterError} The run may still be in flight.
 */
export async function stopChatRun(cluster, path) {
  await stopEpoch(cluster, path, await findEpoch(cluster, path));
}

/**
 * Like the official helper, omit the copy of all previous text that a delta can carry.
 * @param {any} event
 */
function serializeEvent(event) {
  return JSON.stringify(event.type === "TEXT_MESSAGE_CONTENT" ? { ...event, content: undefined } : event);
}

/** @param {number} leaseSeconds */
function durationHeaders(leaseSeconds) {
  if (!(leaseSeconds >= MIN_LEASE_SECONDS)) {
    throw new TypeError(`leaseSeconds must be at least ${MIN_LEASE_SECONDS}, got ${leaseSeconds}`);
  }
  return { "Stream-Lease-Duration": String(leaseSeconds) };
}

/**
 * Close a failed answer with an error. If the cluster rejects that, outlast the lease: the official helper closes the
 * stream when its source ends, which would end the lease without its final message.
 * @param {Cluster} cluster
 * @param {string} path
 * @param {number} leaseSeconds
 */
async function closeWithError(cluster, path, leaseSeconds) {
  for (let waitedSeconds = 0; waitedSeconds < 3 * leaseSeconds; waitedSeconds++) {
    try {
      return await interrupt(cluster, path, 0, ERROR_CHUNK, { headers: CLOSE_HEADERS, timeoutMs: Infinity });
    } catch {
      await sleep(1000);
    }
  }
}

/**
 * @param {Cluster} cluster
 * @param {string} path
 * @param {number} epoch
 */
function renewLease(cluster, path, epoch) {
  return cluster.request("PATCH", path, { headers: { ...producerHeaders(epoch), "Stream-Lease": "renew" } });
}

/**
 * Return the latest epoch of a chat, or 0. No run has epoch 0, so the rejection of its heartbeat names the latest.
 * @param {Cluster} cluster
 * @param {string} path
 */
function findEpoch(cluster, path) {
  return renewLease(cluster, path, 0).then(
    () => 0,
    (error) => {
      if (!hasEnded(error)) throw error;
      return Number(error.headers.get("producer-epoch"));
    },
  );
}

/**
 * Stop the run of an epoch if it still holds its lease.
 * @param {Cluster} cluster
 * @param {string} path
 * @param {number} epoch
 */
async function stopEpoch(cluster, path, epoch) {
  try {
    await renewLease(cluster, path, epoch);
    const runId = await findRunId(cluster, path);
    const event = { type: "RUN_FINISHED", runId, finishReason: "stop", outcome: { type: "cancelled" } };
    await interrupt(cluster, path, epoch, event);
  } catch (error) {
    if (!hasEnded(error)) throw error;
  }
}

/**
 * Return the ID of a chat's latest run. Pages show a run as active until an event with that ID ends it.
 * @param {Cluster} cluster
 * @param {string} path
 * @returns {Promise<string | undefined>}
 */
async function findRunId(cluster, path) {
  const head = await cluster.request("HEAD", path);
  let before = head.headers.get("stream-next-offset");
  while (before) {
    const page = await cluster.request("GET", path, { query: { tail: "1000", before } });
    /** @type {any[]} */
    const events = await page.json();
    const started = events.filter((event) => event?.type === "RUN_STARTED").at(-1);
    if (started || page.headers.has("stream-at-start")) return started?.runId;
    before = page.headers.get("stream-start-offset");
  }
  return undefined;
}
