// The selection of the events that a chat keeps after an answer has ended. Performs no I/O.
import { isSame } from "../chats/json.js";
import { encodeUtf8 } from "../encoding.js";
import { customName, RESPONSE_ENDED, RESPONSE_STARTED } from "./events.js";

/** @import { Event } from "./events.js" */

/** The custom events that change messages or responses. */
const RETAINED_NAMES = /^(durable-streams\.|structured-output\.|(ui-resource|approval-requested)$)/;
const REPLACEABLE_TYPES = ["ACTIVITY_SNAPSHOT", "ACTIVITY_DELTA", "MESSAGES_SNAPSHOT"];

/**
 * Return whether an event is transient, or can be replaced by a later one.
 * @param {Event} event
 */
export function isDiscardable(event) {
  return isTransient(event) || REPLACEABLE_TYPES.includes(event.type);
}

/** @param {Event} event */
function isTransient({ type, name }) {
  if (type === "CUSTOM") return !RETAINED_NAMES.test(name);
  return type === "STATE_SNAPSHOT" || type === "STATE_DELTA";
}

/** The events of a chat, without those that are transient or that a snapshot of the same response has replaced. */
export class RetainedEvents {
  discardedBytes = 0;
  /** @type {Set<Event>} */
  #events = new Set();
  /** @type {Map<string, Event[]>} The events that the next snapshot replaces, by their target. */
  #replaceable = new Map();

  toArray() {
    return [...this.#events];
  }

  /** @param {Event} event */
  add(event) {
    this.#events.add(event);
    if (isTransient(event)) this.discard(event);
    else if (REPLACEABLE_TYPES.includes(event.type)) this.#addVersion(event);
    else if ([RESPONSE_STARTED, RESPONSE_ENDED].includes(customName(event))) this.#replaceable.clear();
  }

  /** @param {Event} event */
  discard(event) {
    this.#events.delete(event);
    this.discardedBytes += encodeUtf8(JSON.stringify(event)).length;
  }

  /** @param {Event} event */
  #addVersion(event) {
    const target = JSON.stringify([event.subagentRunId, event.messageId]);
    const earlier = this.#replaceable.get(target);
    const isSnapshot = event.type !== "ACTIVITY_DELTA";
    if (!earlier) {
      // The first snapshot stays, because it determines the position of its message.
      if (isSnapshot) this.#replaceable.set(target, []);
      return;
    }
    if (isSnapshot && event.replace !== false) {
      for (const old of earlier.splice(0)) {
        // Pages merge the metadata of all versions.
        if (old.metadata == null || isSame(old.metadata, event.metadata)) this.discard(old);
      }
    }
    earlier.push(event);
  }
}
