// The rules for a chat that several members of a tenant use.
//
// A response belongs to the user whose request has started it, because its tools run under that user's name. Another
// member's request does not interrupt it, and does not continue it without a decision by that member.
import { RequestError } from "./errors.js";

/** Another member's answer is in progress. Nothing was stored. Try again when that answer has ended. */
export class ChatBusyError extends RequestError {
  constructor() {
    super("Another member's answer is in progress. Wait for it to end, or stop it.", 423);
    this.name = "ChatBusyError";
  }
}

/** A request would continue another member's answer. */
export class ForeignAnswerError extends RequestError {
  constructor() {
    super("This answer belongs to another member. Send a new message instead.", 403);
    this.name = "ForeignAnswerError";
  }
}

/**
 * Return whether a response belongs to a user. One that was stored without a user belongs to every member.
 * @param {string | undefined} storedUser
 * @param {string} user
 */
export function isOwnResponse(storedUser, user) {
  return storedUser === undefined || storedUser === user;
}
