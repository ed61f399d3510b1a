// Changes of a chat's lifetime. A response must not expire before the log that refers to it.
//
// A change extends the responses, changes the log, and then gives the responses their final TTL. A writer compares its
// new response with the log before the log refers to it. Either the change's last listing has that response, or the
// writer sees the changed log. Both read the log again after their writes, because another change may have overtaken
// them.
import { ignoreMissing, RequestError } from "./errors.js";
import { childPath, childTtlSeconds, isValidTtl, MARKER_PREFIX, MAX_TTL_SECONDS } from "./store.js";

/** @import { ListedStream } from "../../connection/listing.js" */
/** @import { Chat, ChatStore } from "./store.js" */

const MAX_CONCURRENT_CHANGES = 16;
/** The start of the name of a Python backend's temporary copy, which keeps its own TTL. */
const REPLAY_PREFIX = "replay-";

/**
 * Replace the TTL of a chat's log and responses. Null removes it.
 * @param {ChatStore} store
 * @param {Chat} chat
 * @param {number | null} newTtlSeconds
 */
export async function setChatLifetime(store, chat, newTtlSeconds) {
  if (newTtlSeconds !== null && !isValidTtl(newTtlSeconds)) {
    throw new TypeError(`ttlSeconds must be null or an integer from 1 to ${MAX_TTL_SECONDS}, got ${newTtlSeconds}`);
  }
  const ttlSeconds = newTtlSeconds ?? undefined;
  const old = await store.describe(chat).catch(ignoreMissing);
  if (!old) throw missingChatError(chat);
  await updateChildren(store, chat, ttlSeconds, { mayShorten: false });
  try {
    await store.setTtl(chat.path, ttlSeconds);
  } catch (error) {
    ignoreMissing(error);
    await alignChildren(store, chat, old.ttlSeconds); // The responses of an expired chat must not stay forever.
    throw missingChatError(chat);
  }
  await alignChildren(store, chat, ttlSeconds);
}

/**
 * Correct the TTL of a new response, which may stem from an earlier lifetime or from the default of a prefix.
 * @param {ChatStore} store
 * @param {Chat} chat
 * @param {string} responseId
 */
export async function alignResponse(store, chat, responseId) {
  const path = childPath(chat, responseId);
  try {
    for (;;) {
      const [log, response] = await Promise.all([store.describe(chat), store.describe({ ...chat, path })]);
      const ttlSeconds = childTtlSeconds(log.ttlSeconds);
      if (response.ttlSeconds === ttlSeconds || !(await store.setTtlIfSupported(path, ttlSeconds))) return;
    }
  } catch (error) {
    ignoreMissing(error); // The commit finds out that the chat was deleted.
  }
}

/**
 * Give the responses the TTL that belongs to the log's.
 * @param {ChatStore} store
 * @param {Chat} chat
 * @param {number | undefined} ttlSeconds The last known TTL of the log.
 */
async function alignChildren(store, chat, ttlSeconds) {
  for (;;) {
    await updateChildren(store, chat, ttlSeconds, { mayShorten: true });
    const current = await store.describe(chat).catch(ignoreMissing);
    if (!current || current.ttlSeconds === ttlSeconds) return;
    ttlSeconds = current.ttlSeconds;
  }
}

/**
 * Set the TTLs of the streams under a chat. An equal TTL is also set, because a change renews the log too.
 * @param {ChatStore} store
 * @param {Chat} chat
 * @param {number | undefined} chatTtlSeconds
 * @param {{mayShorten: boolean}} options
 */
async function updateChildren(store, chat, chatTtlSeconds, { mayShorten }) {
  /** @param {ListedStream} child */
  async function update({ path, ttlSeconds: oldTtlSeconds }) {
    let ttlSeconds = path.startsWith(childPath(chat, MARKER_PREFIX)) ? undefined : childTtlSeconds(chatTtlSeconds);
    if (ttlSeconds !== undefined && !mayShorten) {
      ttlSeconds = oldTtlSeconds === undefined ? undefined : Math.max(ttlSeconds, oldTtlSeconds);
    }
    if (ttlSeconds === undefined && oldTtlSeconds === undefined) return;
    await store.setTtl(path, ttlSeconds).catch(ignoreMissing);
  }

  const listed = await store.listStreams(childPath(chat, ""));
  const children = listed.filter(({ path }) => !path.startsWith(childPath(chat, REPLAY_PREFIX)));
  for (let start = 0; start < children.length; start += MAX_CONCURRENT_CHANGES) {
    // No request may stay in flight after an error, or it could undo the caller's next change.
    const results = await Promise.allSettled(children.slice(start, start + MAX_CONCURRENT_CHANGES).map(update));
    for (const result of results) {
      if (result.status === "rejected") throw result.reason;
    }
  }
}

/** @param {Chat} chat */
function missingChatError(chat) {
  return new RequestError(`cannot set the lifetime of chat "${chat.id}": it does not exist`, 404);
}
