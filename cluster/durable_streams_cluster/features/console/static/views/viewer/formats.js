/** Rendering of untrusted content as JSON, text or a hex dump. Content only ever becomes text nodes. */

import { h } from "../../lib/dom.js";
import { findMatches } from "../../lib/filter.js";
import { tokenize } from "./json.js";
import { HEX_ROW_BYTES } from "./rows.js";

/** Control characters, and the bidirectional controls that could make a row read differently from its bytes. */
const INVISIBLE = /[\x00-\x08\x0b-\x1f\x7f\u202a-\u202e\u2066-\u2069]/g;
/** The same without carriage returns, embeddings and isolates, which ordinary prose contains. */
const INVISIBLE_IN_PROSE = /[\x00-\x08\x0b\x0c\x0e-\x1f\x7f\u202d\u202e]/g;
const CONTROL_PICTURES = 0x2400;

/** Return `text` with a visible symbol for each control character. */
export function revealControls(text, { isProse = false } = {}) {
  return text.replace(isProse ? INVISIBLE_IN_PROSE : INVISIBLE, (character) =>
    character < " " ? String.fromCharCode(CONTROL_PICTURES + character.charCodeAt(0)) : "\ufffd",
  );
}

/** Return `text` as nodes, with a visible symbol for each control character and a mark on each match of `filter`. */
export function renderText(text, filter = "") {
  const visible = revealControls(text);
  const nodes = [];
  let position = 0;
  for (const [start, end] of findMatches(visible, filter)) {
    nodes.push(visible.slice(position, start), h("mark", {}, visible.slice(start, end)));
    position = end;
  }
  return [...nodes, visible.slice(position)];
}

/** Return JSON text as nodes with syntax highlighting. */
export function renderJson(json, filter = "") {
  return Array.from(tokenize(json), ({ kind, text }) =>
    kind === "other" ? renderText(text, filter) : h("span", { class: `syntax-${kind}` }, renderText(text, filter)),
  ).flat();
}

/** Return up to 16 bytes as one line of a hex dump. `address` is the position of the first byte. */
export function renderHex(bytes, address) {
  const skipped = address % HEX_ROW_BYTES;
  const cells = Array(HEX_ROW_BYTES).fill("  ");
  let ascii = " ".repeat(skipped);
  bytes.forEach((byte, index) => {
    cells[skipped + index] = byte.toString(16).padStart(2, "0");
    ascii += byte >= 0x20 && byte < 0x7f ? String.fromCharCode(byte) : ".";
  });
  return [
    h("span", { class: "muted" }, (address - skipped).toString(16).padStart(8, "0")),
    `  ${cells.slice(0, 8).join(" ")}  ${cells.slice(8).join(" ")}  `,
    h("span", { class: "syntax-string" }, ascii),
  ];
}
