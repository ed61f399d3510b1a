/** The log of a job's attempts as plain text. See "Job streams" in the HTTP reference. */

import { isText, PartList } from "./parts.js";
import { decodeMessages, parseChunk } from "./text.js";

/** @import { Part } from "./parts.js" */

/** The escape sequences of a terminal, such as colors and links. The last one may be incomplete. */
const ESCAPES = /\x1b(?:\[[0-?]*[ -/]*(?:[@-~]|$)|\][^\x07\x1b]*(?:\x07|\x1b\\?|$)|[ -/]*(?:[0-~]|$))/g;
/** The sequence that moves the cursor to the first column, like a carriage return. */
const LINE_START = /\x1b\[[01]?G/g;
const LOG_HINT = /"\$attempt"/;

/** Return whether a page has a part of a job's log, or the reason for an attempt's end. */
export function hasJobLog(page) {
  if (!LOG_HINT.test(new TextDecoder().decode(page.bytes))) return false;
  return listJobMessages(page).some(({ text, base64, reason }) => [text, base64, reason].some(isText));
}

function listJobMessages(page) {
  const messages = decodeMessages(page).map(parseChunk);
  return messages.filter((message) => Number.isInteger(message?.$attempt));
}

/** The parts of the log in consecutive pages: one for each attempt, and one for the reason of its end. */
export class JobLog {
  parts = new PartList();
  isCompacted = false;
  /** @type {?AttemptLog} */
  #attempt = null;

  /** Add the log of the next page. */
  add(page) {
    for (const message of listJobMessages(page)) this.#apply(message);
    this.#attempt?.render();
  }

  #apply({ $attempt: number, text, base64, status, reason }) {
    if (!this.#attempt || status === "running") {
      this.#attempt?.render();
      this.#attempt = new AttemptLog(this.parts.add("Log", `Attempt ${number}`));
    }
    if (isText(text)) this.#attempt.write(new TextEncoder().encode(text));
    if (isText(base64)) this.#attempt.write(decodeBase64(base64));
    if (isText(reason)) this.parts.add("Error", status === "failed" ? "Failed" : "Interrupted").append(reason);
  }
}

/** The text of one attempt. Its last line stays changeable, because a progress bar overwrites it. */
class AttemptLog {
  #part;
  #decoder = new TextDecoder();
  /** The text from the start of the last rendered line on. */
  #text = "";
  #lastLineLength = 0;

  /** @param {Part} part */
  constructor(part) {
    this.#part = part;
  }

  write(bytes) {
    this.#text += this.#decoder.decode(bytes, { stream: true });
  }

  render() {
    const lines = this.#text.split("\n");
    const visible = lines.map(renderLine);
    this.#part.removeLast(this.#lastLineLength);
    this.#part.append(visible.join("\n"));
    this.#text = lines[lines.length - 1];
    this.#lastLineLength = visible[visible.length - 1].length;
  }
}

/** Return a line without escape sequences, and without the text that has been overwritten. */
function renderLine(line) {
  const plain = line.replace(LINE_START, "\r").replace(ESCAPES, "");
  const visible = plain.split("\r").findLast(Boolean) ?? "";
  return visible.includes("\b") ? applyBackspaces(visible) : visible;
}

function applyBackspaces(text) {
  const kept = [];
  for (const character of text) {
    if (character === "\b") kept.pop();
    else kept.push(character);
  }
  return kept.join("");
}

function decodeBase64(text) {
  try {
    return Uint8Array.from(atob(text), (character) => character.charCodeAt(0));
  } catch {
    return new TextEncoder().encode("\ufffd");
  }
}
