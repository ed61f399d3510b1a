// Fault-tolerant options for the server helpers of the official AI SDK and TanStack AI transports.
import { sleep } from "../connection/abort.js";
import { failIfTruncated } from "./ai-sdk/truncation.js";
import { AnswerWriter, hasEnded } from "./answer-writer.js";
import { ClusterError, createJsonStream, missingHeaderError, readIdentityHeaders } from "./cluster.js";
import { DEFAULT_LEASE_SECONDS, LeaseKeeper } from "./lease-keeper.js";
import { PendingToolCalls } from "./pending-tool-calls.js";
import { STOPPED } from "./tanstack/events.js";
import { removePlaceholders, toPrompt } from "./tanstack/prompt.js";
import { failIfRunIsTruncated } from "./tanstack/truncation.js";
import { USER_AGENT } from "./user-agent.js";

/** @typedef {import("./cluster.js").Cluster} Cluster */
/** @typedef {import("./answer-writer.js").Generate} Generate */

const MIN_LEASE_SECONDS = 3;
/** Pages get this text for every failure, because exceptions can contain secrets. */
const ERROR_TEXT = "The answer was interrupted.";
const ERROR_CHUNK = { type: "error", errorText: ERROR_TEXT };
const RUN_ERROR = { type: "RUN_ERROR", message: ERROR_TEXT };
const JSON_HEADERS = { "Content-Type": "application/json" };
/** All requests that close an AI SDK answer are one batch. The cluster stores the first, and accepts the others. */
const CLOSE_HEADERS = { "Stream-Closed": "true", "Producer-Id": "end", "Producer-Epoch": "0", "Producer-Seq": "0" };
/** All runs of a chat use this producer ID, and differ in their epoch. */
const RUN_PRODUCER_ID = "answer";
/** No stream ever ends at this offset. */
const IMPOSSIBLE_OFFSET = "0000000000000000_9999999999999999";
/** A run raises the epoch by a random step below this, so that concurrent runs do not share a producer. */
const MAX_EPOCH_STEP = 2 ** 28;
/** How often a stop requires that no chunk has followed those that it has read. A fast writer must not starve it. */
const CONDITIONAL_STOP_ATTEMPTS = 5;
/** How long an AI SDK source may stay silent after its `finish` chunk, which is when `onFinish` runs. */
const FINISH_TIMEOUT_MS = 30_000;
/** How many of a chat's last events are searched for its latest message. */
const LATEST_EVENT_COUNT = 20;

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
export async function protectAnswer(cluster, path, generate, options = {}) {
  const { leaseSeconds = DEFAULT_LEASE_SECONDS, ttlSeconds, readUrl, requireFinishReason = true } = options;
  const writerId = crypto.randomUUID();
  const headers = {
    ...JSON_HEADERS,
    ...durationHeaders(leaseSeconds),
    ...ttlHeaders(ttlSeconds),
    "Stream-Lease-Final-Message": JSON.stringify(ERROR_CHUNK),
    // A retry of this request matches the existing stream, but a second answer with the same path does not.
    "Stream-Metadata": JSON.stringify({ writer: writerId }),
  };
  const lease = new LeaseKeeper(cluster, path);
  // Send no heartbeats yet: until this request succeeds, the lease at this path may belong to another answer.
  await cluster.request("PUT", path, { headers });
  const storedCalls = new PendingToolCalls();
  const writer = new AnswerWriter(cluster, path, {
    // The expected offset keeps the appends out of a stream that has replaced this one.
    appendHeaders: async (offset, requestOptions) => ({
      "Producer-Id": writerId,
      "Producer-Epoch": "0",
      "Stream-Expected-Offset": offset ?? (await findOwnTail(cluster, path, writerId, requestOptions)),
    }),
    lease,
    endHeaders: CLOSE_HEADERS,
    finishType: "finish",
    toStored: (chunk) => [chunk],
    storeFailure: () => closeWithError(cluster, path, writerId),
    planFinalMessage: (texts) => planFinalMessage(storedCalls, texts),
  });
  // The helper closes the stream when its source ends, which would make a partial answer look complete. With these
  // headers, its request succeeds only as a duplicate of the append that has closed the stream.
  const helperHeaders = {
    ...cluster.headers,
    ...CLOSE_HEADERS,
    "Stream-Expected-Offset": IMPOSSIBLE_OFFSET,
    "User-Agent": USER_AGENT,
  };
  const writeUrl = cluster.urlOf(path);
  const source = writer.toSource(async (signal) => {
    const chunks = endToolCallsOnInterruption(endAfterFinish(await generate(signal)));
    return requireFinishReason ? failIfTruncated(chunks, signal) : chunks;
  });
  return { source, stream: { writeUrl, readUrl, headers: helperHeaders, createIfMissing: false } };
}

/**
 * End an AI SDK answer with an `abort` chunk, unless it has ended. Unfinished tool calls get an error before it. Any
 * backend process can call this. The process that writes the answer cancels its model call within about a second.
 * @param {Cluster} cluster
 * @param {string} path The path that was passed to `protectAnswer`.
 * @throws {ClusterError} The answer may still be running.
 */
export async function stopAnswer(cluster, path) {
  const calls = new PendingToolCalls();
  let offset = "-1";
  for (let attempt = 1; ; attempt++) {
    try {
      offset = await readToolCalls(cluster, path, offset, calls);
      /** @type {Record<string, string>} */
      const headers = { ...CLOSE_HEADERS };
      if (attempt <= CONDITIONAL_STOP_ATTEMPTS) headers["Stream-Expected-Offset"] = offset;
      return await appendLastChunks(cluster, path, [...calls.toEndChunks(), { type: "abort" }], headers);
    } catch (error) {
      if (!(error instanceof ClusterError && error.code === "offset_mismatch")) return ignoreIfEnded(error);
    }
  }
}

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
export async function protectChatRun(cluster, path, generate, options = {}) {
  const { messages, leaseSeconds = DEFAULT_LEASE_SECONDS, ttlSeconds, requireFinishReason = true } = options;
  if (messages !== undefined && !(Array.isArray(messages) && messages.every(isUIMessage))) {
    throw new TypeError("messages must be an array of UI messages, each with an id and parts");
  }
  const acquireHeaders = { ...durationHeaders(leaseSeconds), "Stream-Lease": "acquire" };
  await createJsonStream(cluster, path, { headers: ttlHeaders(ttlSeconds) });
  const [identity, previousEpoch] = await Promise.all([readIdentityHeaders(cluster, path), findEpoch(cluster, path)]);
  await stopRun(cluster, path, identity, previousEpoch);
  const epoch = previousEpoch + 2 + Math.floor(Math.random() * MAX_EPOCH_STEP);
  const leaseHeaders = { ...producerHeaders(epoch), ...identity };
  const headers = { ...leaseHeaders, ...acquireHeaders };
  // Heartbeats need no stream ID. A new stream has no such lease, and its rejection ends the run like a stop.
  const lease = new LeaseKeeper(cluster, path, producerHeaders(epoch));
  await lease.renewDuring(() => cluster.request("PATCH", path, { headers, body: JSON.stringify(RUN_ERROR) }));
  const writer = new AnswerWriter(cluster, path, {
    appendHeaders: async () => leaseHeaders,
    lease,
    endHeaders: { "Stream-Lease": "release" },
    finishType: "RUN_FINISHED",
    toStored: (event) => toStoredEvents(event, messages ?? []),
    storeFailure: () => endRun(cluster, path, identity, epoch, () => RUN_ERROR),
  });

  const newMessages = [];
  const isOneQuestion = messages && (await lease.renewDuring(() => addsOneQuestion(cluster, path, messages)));
  if (isOneQuestion) newMessages.push(messages.at(-1));
  else if (messages) await writer.write([{ type: "MESSAGES_SNAPSHOT", messages }]);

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

  const responseStream = writer.toSource(async (signal) => {
    const events = await generate(signal, toPrompt(messages ?? []));
    return requireFinishReason ? failIfRunIsTruncated(events, signal) : events;
  });
  const writeUrl = cluster.urlOf(path);
  return { newMessages, responseStream, stream: { writeUrl, fetchClient, createIfMissing: false } };
}

/**
 * End the run in flight of a TanStack AI chat, if there is one, with a cancelled `RUN_FINISHED`. Any backend process
 * can call this. The process that writes the run cancels its model call within about a second.
 * @param {Cluster} cluster
 * @param {string} path The path that was passed to `protectChatRun`.
 * @throws {ClusterError} The run may still be in flight.
 */
export async function stopChatRun(cluster, path) {
  const identity = await readIdentityHeaders(cluster, path).catch(ignoreIfEnded);
  if (!identity) return;
  await stopRun(cluster, path, identity, await findEpoch(cluster, path));
}

/**
 * Like the official helper, omit the copy of all previous text that a delta can carry. Also omit the placeholders of
 * the prompt from a snapshot.
 * @param {any} event
 * @param {any[]} messages The messages that the run answers.
 */
function toStoredEvents(event, messages) {
  if (event.type === "MESSAGES_SNAPSHOT" && Array.isArray(event.messages)) {
    return [{ ...event, messages: removePlaceholders(event.messages, messages) }];
  }
  return [event.type === "TEXT_MESSAGE_CONTENT" ? { ...event, content: undefined } : event];
}

/** @param {number} leaseSeconds */
function durationHeaders(leaseSeconds) {
  if (!(leaseSeconds >= MIN_LEASE_SECONDS)) {
    throw new TypeError(`leaseSeconds must be at least ${MIN_LEASE_SECONDS}, got ${leaseSeconds}`);
  }
  return { "Stream-Lease-Duration": String(leaseSeconds) };
}

/**
 * @param {number | undefined} ttlSeconds
 * @returns {Record<string, string>}
 */
function ttlHeaders(ttlSeconds) {
  if (ttlSeconds === undefined) return {};
  if (!Number.isInteger(ttlSeconds) || ttlSeconds < 1) {
    throw new TypeError(`ttlSeconds must be a positive integer, got ${ttlSeconds}`);
  }
  return { "Stream-TTL": String(ttlSeconds) };
}

/**
 * End a source that hangs after its `finish` chunk, so that a hung callback does not keep a complete answer open.
 * @param {AsyncIterable<any>} chunks
 */
async function* endAfterFinish(chunks) {
  const iterator = chunks[Symbol.asyncIterator]();
  try {
    let next = await iterator.next();
    while (!next.done) {
      yield next.value;
      next = await (next.value.type === "finish" ? nextOrEnd(iterator) : iterator.next());
    }
  } finally {
    // This would hang together with the source, so it is not awaited.
    iterator.return?.().catch(() => {});
  }
}

/**
 * @param {AsyncIterator<any>} iterator
 * @returns {Promise<IteratorResult<any>>}
 */
async function nextOrEnd(iterator) {
  const timer = new AbortController();
  const next = await Promise.race([sleep(FINISH_TIMEOUT_MS, timer.signal), iterator.next()]).finally(() =>
    timer.abort(),
  );
  if (next) return next;
  console.error(
    `the source of an answer did not end within ${FINISH_TIMEOUT_MS} ms of its finish chunk; check onFinish`,
  );
  return { done: true, value: undefined };
}

/**
 * Insert errors for the unfinished tool calls before a source's own `error` or `abort` chunk.
 * @param {AsyncIterable<any>} chunks
 */
async function* endToolCallsOnInterruption(chunks) {
  const calls = new PendingToolCalls();
  for await (const chunk of chunks) {
    const errors = chunk.type === "error" || chunk.type === "abort" ? calls.toEndChunks() : [];
    for (const next of [...errors, chunk]) {
      calls.observe(next);
      yield next;
    }
  }
}

/**
 * Return the final messages with which the expiry of the lease ends the unfinished tool calls. A final message cannot
 * change atomically with an append, so a call is added before the append and removed after it.
 * @param {PendingToolCalls} calls The calls before the append. This function updates them.
 * @param {string[]} texts The chunks of the append.
 */
function planFinalMessage(calls, texts) {
  const previous = calls.toEndChunks();
  for (const text of texts) calls.observe(JSON.parse(text));
  const next = calls.toEndChunks();
  const previousTexts = new Set(previous.map((chunk) => JSON.stringify(chunk)));
  const added = next.filter((chunk) => !previousTexts.has(JSON.stringify(chunk)));
  const hasRemoved = next.length < previous.length + added.length;
  return {
    before: added.length > 0 ? JSON.stringify([...previous, ...added, ERROR_CHUNK]) : undefined,
    after: hasRemoved ? JSON.stringify([...next, ERROR_CHUNK]) : undefined,
  };
}

/**
 * Pass the chunks of an answer from an offset on to `calls`, and return the offset after them.
 * @param {Cluster} cluster
 * @param {string} path
 * @param {string} offset
 * @param {PendingToolCalls} calls
 */
async function readToolCalls(cluster, path, offset, calls) {
  for (;;) {
    const page = await cluster.request("GET", path, { query: { offset, paged: "true" } });
    for (const chunk of await page.json()) calls.observe(chunk);
    offset = String(page.headers.get("stream-next-offset"));
    if (page.headers.has("stream-up-to-date")) return offset;
  }
}

/** @param {any} message */
function isUIMessage(message) {
  return typeof message?.id === "string" && Array.isArray(message.parts);
}

/**
 * Return whether messages only add a question to a chat. The official helper can store no other change, and only text.
 * @param {Cluster} cluster
 * @param {string} path
 * @param {any[]} messages
 */
async function addsOneQuestion(cluster, path, messages) {
  if (messages.length < 2) return false;
  const [previous, question] = messages.slice(-2);
  if (question.role !== "user" || question.parts.length !== 1 || question.parts[0]?.type !== "text") return false;
  const page = await cluster.request("GET", path, { query: { tail: String(LATEST_EVENT_COUNT) } });
  /** @type {any[]} */
  const events = await page.json();
  const latest = events.filter((event) => event?.messageId || event?.type === "MESSAGES_SNAPSHOT").at(-1);
  return latest?.messageId === previous.id;
}

/**
 * End an answer with some chunks, unless it has ended.
 * @param {Cluster} cluster
 * @param {string} path
 * @param {object[]} chunks
 * @param {Record<string, string>} headers They must fence the writer, and make the append idempotent.
 */
async function appendLastChunks(cluster, path, chunks, headers) {
  await cluster.request("POST", path, { headers, body: JSON.stringify(chunks) }).catch(ignoreIfEnded);
}

/** @param {unknown} error */
function ignoreIfEnded(error) {
  if (!hasEnded(error)) throw error;
}

/**
 * Return the tail offset of an answer's stream. Throw a `ClusterError` if another answer has replaced the stream.
 * @param {Cluster} cluster
 * @param {string} path
 * @param {string} writerId
 * @param {import("./cluster.js").RequestOptions} [options]
 */
async function findOwnTail(cluster, path, writerId, options) {
  const { headers } = await cluster.request("HEAD", path, options);
  if (!headers.has("stream-metadata-version")) throw missingHeaderError(path, "Stream-Metadata-Version");
  // The application may have replaced the metadata.
  const { writer = writerId } = JSON.parse(headers.get("stream-metadata") ?? "{}");
  if (writer !== writerId) {
    throw new ClusterError(`the answer "${path}" was deleted and replaced`, { status: 404, code: "deleted" });
  }
  return String(headers.get("stream-next-offset"));
}

/**
 * @param {Cluster} cluster
 * @param {string} path
 * @param {string} writerId
 */
async function closeWithError(cluster, path, writerId) {
  const offset = await findOwnTail(cluster, path, writerId);
  const calls = new PendingToolCalls();
  await readToolCalls(cluster, path, "-1", calls);
  const headers = { ...CLOSE_HEADERS, "Stream-Expected-Offset": offset };
  await appendLastChunks(cluster, path, [...calls.toEndChunks(), ERROR_CHUNK], headers);
}

/** @param {number} epoch */
function producerHeaders(epoch) {
  return { "Producer-Id": RUN_PRODUCER_ID, "Producer-Epoch": String(epoch) };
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
      ignoreIfEnded(error);
      return Number(error.headers.get("producer-epoch"));
    },
  );
}

/**
 * End the run of an epoch with one event, if it still holds its lease. The append uses the next epoch, which fences the
 * writer and its requests in flight. Of several such calls, the cluster stores only the first.
 * @param {Cluster} cluster
 * @param {string} path
 * @param {Record<string, string>} identity The result of `readIdentityHeaders`.
 * @param {number} epoch
 * @param {() => object | Promise<object>} createEvent
 */
async function endRun(cluster, path, identity, epoch, createEvent) {
  try {
    await renewLease(cluster, path, epoch);
    const headers = { ...producerHeaders(epoch + 1), ...identity, "Producer-Seq": "0" };
    await appendLastChunks(cluster, path, [await createEvent()], headers);
  } catch (error) {
    ignoreIfEnded(error);
  }
}

/**
 * @param {Cluster} cluster
 * @param {string} path
 * @param {Record<string, string>} identity
 * @param {number} epoch
 */
function stopRun(cluster, path, identity, epoch) {
  return endRun(cluster, path, identity, epoch, async () => {
    const runId = await findRunId(cluster, path);
    return { ...STOPPED, runId };
  });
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
