/** The HTTP requests that list, describe and change streams. */

import { getJson, request, streamPath } from "../../lib/api.js";
import { session } from "../../lib/session.js";

/** A listing takes the server's whole request timeout to fail while a shard is down. */
const OPTIONAL_LISTING_TIMEOUT_MS = 3000;

/**
 * A row of `GET /v1/stream/`, extended with the headers of `HEAD`. The optional fields from `sizeBytes` on come only
 * from the listing, so they need the `list` scope and all shards.
 *
 * @typedef {object} Stream
 * @property {string} path
 * @property {string} contentType
 * @property {string} nextOffset
 * @property {boolean} closed
 * @property {string} [id] It comes only from `HEAD`, so it needs the `read` scope.
 * @property {string} [firstOffset]
 * @property {string} [metadataJson]
 * @property {number} [ttlSeconds]
 * @property {string} [expiresAt]
 * @property {number} [leaseSeconds]
 * @property {boolean} [leaseExpired]
 * @property {import("../../../durable-streams.js").JobMarker} [jobMarker]
 * @property {number} [sizeBytes]
 * @property {Record<string, unknown>} [metadata]
 * @property {string} [createdAt]
 * @property {string} [lastAppendAt]
 * @property {string} [forkedFrom]
 * @property {string} [forkOffset]
 * @property {number} [forkCount]
 * @property {number} [shard]
 */

/**
 * Fetch one page of the listing.
 * @param {{prefix: string, after?: string, limit: number}} query
 * @param {AbortSignal} signal
 * @returns {Promise<{streams: Stream[], next?: string}>}
 */
export function listStreams(query, signal) {
  return getJson("v1/stream/", { query, signal });
}

/**
 * Fetch a stream's row of the listing.
 * @returns {Promise<Stream | null>} Null if the stream does not exist.
 */
export async function findListedStream(path, signal) {
  const { streams } = await listStreams({ prefix: path, limit: 1 }, signal);
  return streams[0]?.path === path ? streams[0] : null;
}

/**
 * Fetch a stream's row of the listing, if all shards respond promptly. Its own shard may work while another is down.
 * @returns {Promise<Stream | null | undefined>} Null if the stream does not exist, and undefined if that is unknown.
 */
export async function tryFindListedStream(path, signal) {
  try {
    return await findListedStream(path, AbortSignal.any([signal, AbortSignal.timeout(OPTIONAL_LISTING_TIMEOUT_MS)]));
  } catch (error) {
    if (error.status === 503 || error.name === "TimeoutError") return undefined;
    throw error;
  }
}

/**
 * Fetch everything about a stream that the session may see.
 * @returns {Promise<Stream | null>} Null if the stream does not exist.
 */
export async function describeStream(path, signal) {
  const mayList = session.canList(path);
  if (mayList && !session.can("read", path)) {
    const row = await findListedStream(path, signal);
    return row && { ...row, metadataJson: JSON.stringify(row.metadata) };
  }
  const listed = mayList ? tryFindListedStream(path, signal) : null;
  const [head, row] = await Promise.all([headStream(path, signal), listed]);
  return head && { ...row, ...head };
}

async function headStream(path, signal) {
  let headers;
  try {
    ({ headers } = await request(streamPath(path), { method: "HEAD", signal }));
  } catch (error) {
    if (error.status === 404 || error.status === 410) return null;
    // Only the response to a GET has a body, which names the missing scope.
    if (error.status === 403) await request(streamPath(path), { query: { offset: "now" }, signal });
    throw error;
  }
  const number = (name) => (headers.has(name) ? Number(headers.get(name)) : undefined);
  return {
    path,
    id: headers.get("Stream-Id") ?? undefined,
    contentType: headers.get("Content-Type"),
    firstOffset: headers.get("Stream-First-Offset") ?? undefined,
    nextOffset: headers.get("Stream-Next-Offset"),
    closed: headers.has("Stream-Closed"),
    metadataJson: headers.get("Stream-Metadata") ?? "{}",
    ttlSeconds: number("Stream-TTL"),
    expiresAt: headers.get("Stream-Expires-At") ?? undefined,
    leaseSeconds: number("Stream-Lease-Duration"),
    leaseExpired: headers.has("Stream-Lease-Expired"),
    jobMarker: JSON.parse(headers.get("Stream-Job-Marker") ?? "null") ?? undefined,
  };
}

async function putNewStream(path, headers) {
  const response = await request(streamPath(path), { method: "PUT", headers });
  if (response.status !== 201) throw new Error(`The stream "${path}" already exists. Choose another path.`);
}

/**
 * Create an empty stream. Empty options are left out.
 * @param {string} path
 * @param {{contentType: string, ttlSeconds: string, metadataJson: string}} options
 */
export function createStream(path, { contentType, ttlSeconds, metadataJson }) {
  const headers = { "Content-Type": contentType };
  if (ttlSeconds) headers["Stream-TTL"] = ttlSeconds;
  if (metadataJson) headers["Stream-Metadata"] = toHeaderJson(metadataJson);
  return putNewStream(path, headers);
}

/** Put JSON text on one line of ASCII. Parsing it instead would round large numbers. */
function toHeaderJson(json) {
  const escapeChar = (char) => `\\u${char.charCodeAt(0).toString(16).padStart(4, "0")}`;
  return json.replace(/[\t\r\n]/g, " ").replace(/[^ -~]/g, escapeChar);
}

/** Create `path` as a fork of `source` at `offset`, or at the tail if `offset` is empty. */
export function forkStream(source, path, offset) {
  const headers = { "Stream-Forked-From": `/${streamPath(source)}` };
  if (offset) headers["Stream-Fork-Offset"] = offset;
  return putNewStream(path, headers);
}

/**
 * Append as the first batch of a producer, so that the server stores a repeated request only once.
 * @param {Stream} stream
 * @param {Uint8Array<ArrayBuffer>} body
 * @param {string} producerId
 */
export function appendToStream({ path, contentType }, body, producerId) {
  const headers = {
    "Content-Type": contentType,
    "Producer-Id": producerId,
    "Producer-Epoch": "0",
    "Producer-Seq": "0",
  };
  return request(streamPath(path), { method: "POST", headers, body });
}

/** Close a stream permanently. */
export function closeStream(path) {
  return request(streamPath(path), { method: "POST", headers: { "Stream-Closed": "true" } });
}

/** Delete a stream. */
export function deleteStream(path) {
  return request(streamPath(path), { method: "DELETE" });
}
