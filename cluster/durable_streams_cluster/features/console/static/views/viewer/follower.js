/** The live tail: a loop that reads new pages into a model, and resumes after failures. */

import { backOff, sleep } from "../../lib/api.js";

/** Delay between reads at the tail. It turns a fast stream into five larger pages per second. */
const POLL_DELAY_MS = 200;
/** A follower that has read this much without reaching the tail reloads the model instead. */
const MAX_CATCH_UP_BYTES = 8 * 1024 * 1024;

/**
 * @typedef {object} Model
 * @property {?import("./reader.js").Page} lastPage The newest page that the model contains, or null before `load`.
 * @property {(signal: AbortSignal) => Promise<void>} load Replace the content with the current end of the stream.
 * @property {(page: import("./reader.js").Page) => void} append Add the page that follows `lastPage`.
 * @property {boolean} [needsReload] Whether the model has grown so large that it must be loaded again.
 *
 * @typedef {"live" | "reconnecting" | "closed" | "deleted" | "failed"} Status
 */

/**
 * Keep a model up to date until the stream ends, a read fails permanently, or `signal` aborts.
 *
 * Each read starts at the end of the model's last page, and only a complete response is added. A retry on any node
 * therefore neither skips nor repeats a message.
 *
 * @param {object} options
 * @param {import("./reader.js").StreamReader} options.reader
 * @param {Model} options.model
 * @param {boolean} options.isReload Whether to start at the end of the stream even if the model has content.
 * @param {AbortSignal} options.signal
 * @param {(status: Status, error?: Error) => void} options.onStatus
 * @param {(reason: "gone" | "lagging") => void} options.onSkip Called after a reload that skipped unread messages.
 */
export async function follow({ reader, model, isReload, signal, onStatus, onSkip }) {
  let failures = 0;
  let catchUpBytes = 0;
  let needsLoad = isReload;
  /** @type {"gone" | "lagging" | null} */
  let skipReason = null;
  // The first read after a start or a failure does not wait, so that the status is known at once.
  let isLive = false;

  async function readNext() {
    if (!needsLoad && !skipReason && !model.needsReload && model.lastPage) {
      const page = await reader.readAfter(model.lastPage.nextOffset, signal, { isLive });
      model.append(page);
      catchUpBytes = page.isUpToDate ? 0 : catchUpBytes + page.bytes.length;
      if (catchUpBytes > MAX_CATCH_UP_BYTES) skipReason = "lagging";
      return;
    }
    await model.load(signal);
    if (skipReason) onSkip(skipReason);
    needsLoad = false;
    skipReason = null;
    catchUpBytes = 0;
  }

  while (!signal.aborted) {
    let delay;
    try {
      await readNext();
      if (signal.aborted) return;
      if (model.lastPage?.isClosed) return onStatus("closed");
      onStatus("live");
      isLive = true;
      failures = 0;
      delay = sleep(model.lastPage?.isUpToDate ? POLL_DELAY_MS : 0, signal);
    } catch (error) {
      if (signal.aborted) return;
      if (error.code === "offset_gone") skipReason = "gone";
      else if (error.status === 404 || error.status === 410) return onStatus("deleted");
      else if (error.isTransient) onStatus("reconnecting");
      else return onStatus("failed", error);
      isLive = false;
      delay = backOff(error, failures++, signal);
    }
    await delay.catch(() => {}); // An abort ends the loop.
  }
}
