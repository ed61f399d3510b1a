/** The labeled blocks of text that the response view shows. All values come from untrusted chunks. */

import { h } from "../../../lib/dom.js";
import { revealControls } from "../formats.js";

/** @typedef {"Text" | "Reasoning" | "Refusal" | "Tool input" | "Error" | "Note" | "Log"} Label */

/** The titles of a conversation's text, by role. */
const SPEAKERS = new Map([
  ["user", "User"],
  ["system", "System"],
  ["developer", "Developer"],
]);

const MAX_PARTS = 50_000;
/** The browser lays out a whole block again when its text grows, so a long part consists of several blocks. */
const BLOCK_CHARS = 16 * 1024;

/** A part of a response. It has its position from the start, but is hidden until it has text. */
export class Part {
  element = h("div", { hidden: true });
  #paragraph = h("p");

  /**
   * @param {Label} label
   * @param {string} title The heading that the view shows.
   */
  constructor(label, title) {
    this.label = label;
    this.title = title;
  }

  get text() {
    return this.#paragraph.textContent;
  }

  /** Add text. Ignore any other value. */
  append(text) {
    if (!isText(text)) return;
    if (this.element.hidden) {
      this.element.hidden = false;
      this.element.append(h("small", { class: "muted" }, this.title), this.#paragraph);
    }
    appendText(this.#paragraph, text);
  }

  /** Replace the text. Ignore any other value. */
  replace(text) {
    if (!isText(text)) return;
    this.#paragraph.replaceChildren();
    this.append(text);
  }

  /** Remove characters from the end of the last line. */
  removeLast(count) {
    const node = this.#paragraph.lastChild?.firstChild;
    if (node instanceof Text) node.deleteData(node.length - count, count);
  }
}

/** The parts in the view, in the order in which they were added. */
export class PartList {
  element = h("div", { class: "viewer-response-parts" });
  /** Whether the oldest parts were removed to keep the page responsive. */
  hasDroppedParts = false;
  #count = 0;

  /** Whether no part is visible. */
  get isEmpty() {
    return !this.element.querySelector("p");
  }

  /**
   * Add a new part at the end, and return it.
   * @param {Label} label
   * @param {string} [title]
   */
  add(label, title = label) {
    const part = new Part(label, title);
    this.insert(part);
    return part;
  }

  /** Put a part at the end. */
  insert(part) {
    this.remove(part);
    this.element.append(part.element);
    this.#count++;
    if (this.#count > MAX_PARTS) {
      this.element.firstChild?.remove();
      this.#count--;
      this.hasDroppedParts = true;
    }
  }

  /** Remove a part, if it is in the list. */
  remove(part) {
    if (!part.element.parentNode) return;
    part.element.remove();
    this.#count--;
  }
}

/** Return the title of the text in a message with this role. */
export function nameSpeaker(role) {
  return SPEAKERS.get(role) ?? "Assistant";
}

/** Return whether a value is a string that is not empty. */
export function isText(value) {
  return typeof value === "string" && value !== "";
}

/** Return the items of an array without null, or no items for another value. */
export function toArray(value) {
  return Array.isArray(value) ? value.filter(Boolean) : [];
}

/** Return the message of an error chunk in any format, or else the whole chunk. */
export function describeError(chunk) {
  const message = chunk.errorText ?? chunk.message ?? (chunk.error ?? chunk.response?.error)?.message;
  return isText(message) ? message : JSON.stringify(chunk);
}

/** Add text to the last block of a paragraph. A full block ends at the next line feed, where the break is invisible. */
function appendText(paragraph, text) {
  const addBlock = () => paragraph.appendChild(h("span")).appendChild(new Text());
  let node = paragraph.lastChild?.firstChild ?? addBlock();
  let rest = revealControls(text, { isProse: true });
  while (rest) {
    const lineFeed = rest.indexOf("\n", BLOCK_CHARS - node.length);
    if (lineFeed < 0) return node.appendData(rest);
    node.appendData(rest.slice(0, lineFeed + 1));
    rest = rest.slice(lineFeed + 1);
    node = addBlock();
  }
}
