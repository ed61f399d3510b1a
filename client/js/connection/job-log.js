// The log of a job's attempt, for `followLog` and `readLog`. The Python SDK's `job_log.py` has the same rules.

import { getJob, hasFinalMarker, parseMarker } from "./job.js";
import { decodeBase64 } from "./sse.js";

/** @import { JobInfo, JobReader } from "./job.js" */

const PAGE_QUERY = "?tail=10000&tail_bytes=65536";
/** The amount of the stream after which a search for lines stops. */
const MAX_SCAN_BYTES = 1 << 20;
const LINE_FEED = 0x0a;

/**
 * An opaque position in a log, for `readLog`.
 * @typedef {{offset: string | null, data: Uint8Array}} LogCursor
 */

/**
 * Consecutive lines of a log.
 * @typedef {object} LogPage
 * @property {Uint8Array} data The bytes as they were written.
 * @property {string} text The data as UTF-8, with U+FFFD for invalid bytes. No character is split.
 * @property {LogCursor | null} earlier The position from which `readLog` reads the omitted earlier lines, if any.
 */

/**
 * The status of a job, and the next part of its log. With `reset`, it replaces all earlier updates, because it is the
 * first one or another attempt has started. Only the first update can have `earlier`.
 * @typedef {JobInfo & LogPage & {reset: boolean}} LogUpdate
 */

/**
 * @typedef {object} LogOptions
 * @property {number} [lines] The number of existing lines to read. The default is 200. There are fewer if they exceed
 *   about 1 MiB. With `Infinity`, `followLog` starts at the beginning of the attempt.
 * @property {AbortSignal} [signal] Ends the iteration, or aborts the read.
 */

/**
 * Return the lines before a cursor.
 * @param {JobReader} reader
 * @param {LogCursor} before
 * @returns {Promise<LogPage>}
 */
export async function readLog(reader, { offset, data }, lines = 200) {
  if (!(lines >= 0)) throw new RangeError(`lines must not be negative, got ${lines}`);
  let start = findLastLines(data, lines);
  let scannedBytes = 0;
  while (start === undefined && offset !== null && scannedBytes < MAX_SCAN_BYTES) {
    const { headers, body } = await reader.request("GET", `${PAGE_QUERY}&before=${offset}`);
    scannedBytes += body.length;
    const log = extractLog(JSON.parse(body));
    data = concatenate([log.data, data]);
    offset = log.hasAttemptStart || headers.has("stream-at-start") ? null : headers.get("stream-start-offset");
    start = findLastLines(data, lines);
  }
  start ??= offset === null ? 0 : findFirstCharacter(data);
  const earlier = start > 0 || offset !== null ? { offset, data: data.slice(0, start) } : null;
  return { data: data.slice(start), text: createDecoder().decode(data.subarray(start)), earlier };
}

/**
 * Yield the end of a log, and then an update after each change.
 * @param {JobReader} reader
 * @returns {AsyncGenerator<LogUpdate, void, void>}
 */
export async function* followLog(reader, lines = 200) {
  try {
    const head = await reader.head();
    const empty = { data: new Uint8Array(), earlier: null };
    const isWhole = lines === Infinity;
    const offset = isWhole ? await reader.findAttemptStart(head.jobMarker) : head.tail;
    const existing = isWhole ? empty : await readLog(reader, { offset, data: empty.data }, lines);
    let decoder = createDecoder();
    let job = getJob({ ...head, jobMarker: head.jobMarker ?? (await readLastStatus(reader, head.tail)) });
    const isComplete = (head.closed || hasFinalMarker(job)) && offset === head.tail;
    yield { ...job, ...existing, text: decoder.decode(existing.data, { stream: !isComplete }), reset: true };
    if (isComplete) return;
    for await (const page of reader.follow(offset)) {
      const { announced, data, hasAttemptStart } = extractLog(page.messages);
      // Up to the tail, the first update has a newer status than the page.
      const newStatus = page.offset > head.tail ? announced : undefined;
      if (hasAttemptStart) decoder = createDecoder();
      job = newStatus ?? job;
      if (newStatus || data.length > 0) {
        yield { ...job, data, text: decoder.decode(data, { stream: true }), earlier: null, reset: hasAttemptStart };
      }
      if (hasFinalMarker(job) && page.offset >= head.tail) break;
    }
    const final = await reader.fetchFinalStatus(job);
    const text = decoder.decode();
    if (final.status !== job.status || text) yield { ...final, ...empty, text, reset: false };
  } catch (error) {
    if (!reader.signal?.aborted) throw error;
  }
}

/**
 * Return the status that the last messages show, for a stream whose marker the server does not report, such as a fork.
 * @param {JobReader} reader
 * @param {string} tail
 * @returns {Promise<JobInfo | undefined>}
 */
async function readLastStatus(reader, tail) {
  const { body } = await reader.request("GET", `${PAGE_QUERY}&before=${tail}`);
  /** @type {any[]} */
  const messages = JSON.parse(body);
  const last = messages.filter((message) => message?.$attempt !== undefined).at(-1);
  return last && (parseMarker(last) ?? { status: "running", attempt: last.$attempt, reason: null });
}

/**
 * Return the last announced status, the log of the last attempt, and whether that attempt starts in these messages.
 * @param {any[]} messages
 */
function extractLog(messages) {
  const encoder = new TextEncoder();
  /** @type {JobInfo | undefined} */
  let announced;
  /** @type {Uint8Array[]} */
  let parts = [];
  let hasAttemptStart = false;
  for (const message of messages) {
    if (message?.$attempt === undefined) continue;
    announced = parseMarker(message) ?? announced;
    if (message.status === "running") {
      hasAttemptStart = true;
      parts = [];
    } else if (message.text !== undefined) {
      parts.push(encoder.encode(message.text));
    } else if (message.base64 !== undefined) {
      parts.push(decodeBase64(message.base64));
    }
  }
  return { announced, data: concatenate(parts), hasAttemptStart };
}

/**
 * Return the index at which the last lines start, or undefined if they may start before the data.
 * @param {Uint8Array} data
 * @param {number} lines
 */
function findLastLines(data, lines) {
  let start = data.length;
  for (let count = 0; count < lines; count++) {
    start = start < 2 ? 0 : data.lastIndexOf(LINE_FEED, start - 2) + 1;
    if (start === 0) return undefined;
  }
  return start;
}

/**
 * Return the number of leading UTF-8 continuation bytes, of which a character has at most three.
 * @param {Uint8Array} data
 */
function findFirstCharacter(data) {
  let start = 0;
  while (start < 3 && ((data[start] ?? 0) & 0xc0) === 0x80) start++;
  return start;
}

/** @param {Uint8Array[]} parts */
function concatenate(parts) {
  const data = new Uint8Array(parts.reduce((size, part) => size + part.length, 0));
  let position = 0;
  for (const part of parts) {
    data.set(part, position);
    position += part.length;
  }
  return data;
}

function createDecoder() {
  return new TextDecoder("utf-8", { ignoreBOM: true });
}
