// The errors that a page can cause, and their responses.
import { ReadError } from "../../connection/errors.js";
import { ClusterError } from "../cluster.js";

export const NO_STORE = { "Cache-Control": "no-store" };
export const UNAVAILABLE_TEXT = "The chat storage is unavailable. Try again.";

/** A request that is invalid or conflicts with the stored chat. The page receives the message. */
export class RequestError extends Error {
  /**
   * @param {string} message
   * @param {number} [status]
   */
  constructor(message, status = 400) {
    super(message);
    this.name = "RequestError";
    /** The HTTP status of the response. */
    this.status = status;
  }
}

/**
 * Return the response with which `beforeSend` has refused a request, or undefined if it has accepted the request.
 * @param {unknown} result
 * @throws {TypeError} The result is neither. A value such as `false` must not accept a message by accident.
 */
export function toRefusal(result) {
  if (result === undefined || result === null) return undefined;
  // Some servers replace the global `Response`, so `instanceof` would reject valid responses.
  if (typeof result === "object" && "arrayBuffer" in result) return markAsOwn(/** @type {Response} */ (result));
  throw new TypeError(`beforeSend must return a Response to refuse, or nothing to accept; got ${typeof result}`);
}

/**
 * Add `no-store` to a 404. A page would otherwise take it for a proxy's response, and keep the refused message.
 * @param {Response} response
 */
function markAsOwn(response) {
  if (response.status !== 404) return response;
  // The headers of a response can be immutable.
  const headers = new Headers(response.headers);
  headers.set("Cache-Control", "no-store");
  return new Response(response.body, { status: 404, headers });
}

/**
 * Return whether the cluster has rejected a request because the stream does not exist.
 * @param {unknown} error
 */
export function isMissing(error) {
  const isRejection = error instanceof ClusterError || error instanceof ReadError;
  return isRejection && ["not_found", "deleted"].includes(error.code);
}

/**
 * Throw an error again, unless it means that the stream does not exist.
 * @param {unknown} error
 * @returns {undefined}
 */
export function ignoreMissing(error) {
  if (!isMissing(error)) throw error;
}

/**
 * Throw the error of a write again, unless it means that the chat is full or deleted.
 * @param {unknown} error
 */
export function ignoreUnwritable(error) {
  if (!(error instanceof ClusterError)) throw error;
  if (error.status !== 413 && !["quota_exceeded", "offset_gone"].includes(error.code)) ignoreMissing(error);
}

/**
 * Return the response for an error. Throw the error again if it is a fault of the backend, such as a wrong key.
 * @param {unknown} error
 * @param {(error: unknown) => void} onError Receives the cause of an outage.
 */
export function toErrorResponse(error, onError) {
  if (error instanceof RequestError) {
    return textResponse(error.message, error.status, error.status === 429 ? { "Retry-After": "1" } : {});
  }
  if (!(error instanceof ClusterError)) throw error;
  if (isMissing(error) || error.code === "offset_gone") return textResponse("The chat was deleted.", 409);
  if (error.code === "quota_exceeded") return textResponse("The storage quota is exhausted.", 413);
  if (error.status === 413) return textResponse("The message or the chat is too large.", 413);
  if (!error.isTemporary && error.code !== "outcome_unknown") throw error;
  const headers = { "Retry-After": error.headers.get("retry-after") ?? "1" };
  if (error.status === 429) return textResponse("The server is overloaded, or a rate limit is exceeded.", 429, headers);
  onError(error);
  return textResponse(UNAVAILABLE_TEXT, 503, headers);
}

/**
 * @param {string} text
 * @param {number} status
 * @param {Record<string, string>} [headers]
 */
function textResponse(text, status, headers) {
  return new Response(text, { status, headers: { ...NO_STORE, "X-Content-Type-Options": "nosniff", ...headers } });
}
