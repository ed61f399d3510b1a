// Compaction of a response with progress updates: its message moves to the chat's log, and its stream is deleted.
import { hasSupportedFormat } from "../chats/format-version.js";
import { childPath } from "../chats/store.js";
import { ClusterError } from "../cluster.js";
import { toCompactionRecord } from "./transcript.js";

/** @import { Chat, ChatStore } from "../chats/store.js" */
/** @import { MessageBuilder } from "./messages.js" */

/** The minimum retention of a response after its end, because pages may still be reading it. */
export const READ_GRACE_MS = 60_000;
/** A page waits for the compaction, which it does not need. */
const TIMEOUT_MS = 5000;

/**
 * Try to compact a response. Every reader that reaches its end calls this, because the writer may have crashed. The
 * append is conditional, so the first reader wins. If the cluster rejects it, the response's stream remains in use.
 * @param {ChatStore} store
 * @param {Chat} chat
 * @param {MessageBuilder} builder It has read the response from its start.
 */
export async function compactResponse({ cluster }, chat, builder) {
  const { initial, terminal, hasProgress } = builder;
  if (!terminal || !hasProgress) return;
  const { responseId } = initial.metadata;
  try {
    const streamPage = await cluster.request("GET", chat.path, { query: { tail: "1" }, timeoutMs: TIMEOUT_MS });
    const [last] = await streamPage.json();
    if (last?.responseId !== responseId || last.terminal || !hasSupportedFormat(last)) return;
    const body = JSON.stringify(toCompactionRecord(last, initial, await builder.build(), terminal));
    const headers = { "Stream-Expected-Offset": String(streamPage.headers.get("stream-next-offset")) };
    await cluster.request("POST", chat.path, { headers, body, timeoutMs: TIMEOUT_MS });
  } catch (error) {
    if (error instanceof ClusterError) return;
    throw error;
  }
  // A shutdown does not wait for this. If the stream remains, a later request deletes it.
  const path = childPath(chat, responseId);
  const timer = setTimeout(() => cluster.request("DELETE", path).catch(() => {}), READ_GRACE_MS);
  /** @type {{unref?: () => void}} */ (timer).unref?.();
}
