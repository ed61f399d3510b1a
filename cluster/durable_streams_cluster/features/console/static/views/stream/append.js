/** The dialog that appends to a stream. */

import { openDialog } from "../../components/dialog.js";
import { field } from "../../components/form.js";
import { h } from "../../lib/dom.js";
import { classifyContent } from "../streams/content-types.js";
import { appendToStream } from "../streams/operations.js";

const encodeText = (text) => new TextEncoder().encode(text);

function decodeHex(text) {
  const digits = text.replace(/\s/g, "");
  if (!/^([0-9a-f]{2})+$/i.test(digits)) throw new Error("The data must be pairs of hex digits, such as 00 ff.");
  return Uint8Array.from(digits.match(/../g), (pair) => parseInt(pair, 16));
}

const FORMATS = {
  json: { label: "JSON", encode: encodeText },
  line: { label: "Text, followed by a line feed", encode: (text) => encodeText(`${text}\n`) },
  text: { label: "Text", encode: encodeText },
  hex: { label: "Hex", encode: decodeHex },
};
const FORMATS_BY_CONTENT = { json: ["json"], text: ["line", "text"], binary: ["text", "line", "hex"] };

function newProducerId() {
  return `console-${crypto.getRandomValues(new BigUint64Array(1))[0].toString(16)}`;
}

/**
 * Ask for data and append it.
 * @param {import("../streams/operations.js").Stream} stream
 * @returns {Promise<boolean>} Whether the data was appended.
 */
export async function openAppendDialog(stream) {
  const content = classifyContent(stream.contentType);
  const isJson = content === "json";
  // The ID changes with the data. Submitting the same data again after a lost response therefore stores it once.
  let producerId = newProducerId();
  const oninput = () => (producerId = newProducerId());
  const data = h("textarea", {
    class: "mono",
    rows: 8,
    required: true,
    spellcheck: "false",
    placeholder: isJson ? '{"text": "hello"}' : null,
    oninput,
    onkeydown(event) {
      if (event.key === "Enter" && (event.ctrlKey || event.metaKey)) data.form?.requestSubmit();
    },
  });
  const options = FORMATS_BY_CONTENT[content].map((value) => h("option", { value }, FORMATS[value].label));
  const format = h("select", { oninput }, options);
  const hint = `${isJson ? "Each element of a top-level array becomes one message. " : ""}Ctrl+Enter appends.`;
  const result = await openDialog({
    title: "Append to stream",
    submitLabel: "Append",
    body: [
      field({ label: isJson ? "JSON message" : "Data", hint }, data),
      !isJson && field({ label: "Format" }, format),
    ],
    async onSubmit() {
      await appendToStream(stream, FORMATS[format.value].encode(data.value), producerId);
    },
  });
  return result !== null;
}
