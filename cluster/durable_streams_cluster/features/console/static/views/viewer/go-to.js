/** The dialog that finds a time or an offset. */

import { openDialog } from "../../components/dialog.js";
import { field } from "../../components/form.js";
import { h } from "../../lib/dom.js";
import { formatPreciseTime } from "../../lib/format.js";
import { parseOffset } from "../../lib/offsets.js";

/**
 * Ask for a time or an offset. Resolve to the page that starts there, or to null if the user cancels.
 *
 * The page is empty only for the tail offset.
 */
export function askForPage(reader, signal) {
  const now = formatPreciseTime(Date.now()).slice(0, -".000".length);
  const hint = `A local time such as 14:05 or ${now}, an RFC 3339 time, or an offset. -1 is the oldest message.`;
  const input = h("input", { class: "mono", required: true, autocomplete: "off", spellcheck: "false" });

  async function onSubmit() {
    const text = input.value.trim();
    const start = parseStart(text);
    const page = await reader.readFrom(start, signal);
    if (page.startOffset !== page.nextOffset) return page;
    // An offset past the tail also yields an empty page.
    if (start.offset === (await reader.readLatest(signal)).nextOffset) return page;
    throw new Error(`The stream has no message at or after ${text}.`);
  }

  const body = field({ label: "Time or offset", hint }, input);
  return openDialog({ title: "Go to a message", body, submitLabel: "Go", isReadOnly: true, onSubmit });
}

function parseStart(text) {
  const offset = text === "-1" ? text : parseOffset(text);
  if (offset) return { offset };
  const [today] = formatPreciseTime(Date.now()).split(" ");
  const match = text.match(/^(\d{4}-\d\d-\d\d)?[T ]?(\d\d:.+)?$/);
  const date = match?.[1] ?? today;
  const time = new Date(text && match ? `${date}T${match[2] ?? "00:00"}` : NaN);
  if (Number.isNaN(time.getTime())) throw new Error(`"${text}" is neither a time nor an offset such as 1_2048.`);
  // Date turns a day after the end of a month into a day of the next month.
  if (!new Date(date).toISOString().startsWith(date)) throw new Error(`The date ${date} does not exist.`);
  return { since: time.toISOString() };
}
