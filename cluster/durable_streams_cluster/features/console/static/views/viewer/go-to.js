/** The dialog that finds a time or an offset. */

import { openDialog } from "../../components/dialog.js";
import { field } from "../../components/form.js";
import { h } from "../../lib/dom.js";
import { formatPreciseTime } from "../../lib/format.js";

const OFFSET_PART_DIGITS = 16;

/** Ask for a time or an offset. Resolve to the page that starts there, or to null if the user cancels. */
export function askForPage(reader, signal) {
  const now = formatPreciseTime(Date.now()).slice(0, -".000".length);
  const hint = `A local time such as 14:05 or ${now}, an RFC 3339 time, or an offset. -1 is the oldest message.`;
  const input = h("input", { class: "mono", required: true, autocomplete: "off", spellcheck: "false" });

  async function onSubmit() {
    const text = input.value.trim();
    const page = await reader.readFrom(parseStart(text), signal);
    if (page.startOffset === page.nextOffset) throw new Error(`The stream has no message at or after ${text}.`);
    return page;
  }

  const body = field({ label: "Time or offset", hint }, input);
  return openDialog({ title: "Go to a message", body, submitLabel: "Go", onSubmit });
}

/** Return an offset without its leading zeros. The dialog accepts this form. */
export function shortenOffset(offset) {
  return offset.replace(/(^|_)0+(?=\d)/g, "$1");
}

function parseStart(text) {
  if (text === "-1") return { offset: text };
  if (/^\d+_\d+$/.test(text)) return { offset: text.replace(/\d+/g, (part) => part.padStart(OFFSET_PART_DIGITS, "0")) };
  const [today] = formatPreciseTime(Date.now()).split(" ");
  const match = text.match(/^(\d{4}-\d\d-\d\d)?[T ]?(\d\d:.+)?$/);
  const date = match?.[1] ?? today;
  const time = new Date(text && match ? `${date}T${match[2] ?? "00:00"}` : NaN);
  if (Number.isNaN(time.getTime())) throw new Error(`"${text}" is neither a time nor an offset such as 1_2048.`);
  // Date turns a day after the end of a month into a day of the next month.
  if (!new Date(date).toISOString().startsWith(date)) throw new Error(`The date ${date} does not exist.`);
  return { since: time.toISOString() };
}
