// The failures that a page shows until its user acts or the chat changes.

/** @import { UIMessage } from "ai" */

/**
 * The reason for which the page itself has ended a request.
 * - `unsent`: Another member's answer had not finished.
 * - `deleted`: The chat was deleted while the question was waiting or queued.
 * - `conflict`: The request does not fit a change from elsewhere.
 * - `disconnected`: The chat was disconnected before the request could be sent.
 * @typedef {"unsent" | "deleted" | "conflict" | "disconnected"} FailureKind
 */

/**
 * An error that a reconnection does not resolve.
 * @typedef {object} Failure
 * @property {Error} error
 * @property {FailureKind} [kind] Absent if the error comes from the backend, the network or the application.
 * @property {string} [newAnswerId] The ID of the message that the failed request would have added.
 * @property {string} [refusedId] The ID of the request's last message, if the backend has refused it. After an edit
 *   or a regeneration, it is that of the last restored message.
 * @property {{questionId?: string, restoredId?: string}} [regeneration] If the request was a regeneration, the IDs of
 *   its question and of the last message that the page has restored.
 * @property {{sent: UIMessage[], restored: UIMessage[]}} [edit] If the request was an edit, the page's messages before
 *   and after the failure.
 */

/** @type {Record<FailureKind, string>} */
const TEXTS = {
  unsent: "Your message was not sent, because another member's answer had not finished. Send it again.",
  deleted: "The chat was deleted.",
  conflict: "The chat was changed in another tab. Check the new messages and try again.",
  disconnected: "Your message was not sent, because you had left the chat. Send it again.",
};

/**
 * @param {FailureKind} kind
 * @returns {Failure}
 */
export function createFailure(kind) {
  return { kind, error: new Error(TEXTS[kind]) };
}
