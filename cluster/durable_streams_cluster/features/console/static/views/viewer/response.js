/** AI responses as joined text. It reads the chunks of the Vercel AI SDK, AG-UI, OpenAI and Anthropic. */

import { h } from "../../lib/dom.js";
import { revealControls } from "./formats.js";
import { splitArray } from "./json.js";
import { decode } from "./rows.js";

/** Chunks after which the IDs of parts may repeat. */
const START_TYPES = new Set(["start", "start-step", "message_start", "response.created", "RUN_STARTED"]);
const ERROR_TYPES = new Set(["error", "RUN_ERROR", "response.failed", "tool-input-error", "tool-output-error"]);
/** @type {[type: RegExp, label: string][]} */
const LABELS_BY_TYPE = [
  [/^(text-delta|TEXT_MESSAGE_(CONTENT|CHUNK)|response\.output_text\.delta)$/, "Text"],
  [/^response\.refusal\.delta$/, "Refusal"],
  [/^(reasoning-delta|REASONING_MESSAGE_(CONTENT|CHUNK)|response\.reasoning\w*\.delta)$/, "Reasoning"],
  [/^(tool-input-delta|TOOL_CALL_(ARGS|CHUNK)|response\.function_call_arguments\.delta)$/, "Tool input"],
];
/** Chunks without text that follow a response's text. After a large tool output, the newest page has only these. */
const TRAILING_TYPES = [
  "tool-output-available",
  "finish-step",
  "TOOL_CALL_RESULT",
  "RUN_FINISHED",
  "message_stop",
  "response.completed",
];
/** Detection runs on every page of every stream, so it parses only the messages that match this. */
const CHUNK_HINT = new RegExp(`"(delta|inputTextDelta|tool-input-available|${TRAILING_TYPES.join("|")})"`);
const MAX_PARTS = 50_000;
/** The browser lays out a whole block again when its text grows, so a long part consists of several blocks. */
const BLOCK_CHARS = 16 * 1024;

/** Return whether a page has chunks of an AI response. */
export function hasResponseChunks(page, isJson) {
  const text = new TextDecoder().decode(page.bytes);
  if (!CHUNK_HINT.test(text)) return false;
  return (isJson ? decodeMessages(page) : text.split("\n")).some((message) => {
    if (!CHUNK_HINT.test(message)) return false;
    const chunk = parseChunk(message) ?? {};
    // Errors do not count, because many other streams have them too.
    return TRAILING_TYPES.includes(chunk.type) || extractDeltas(chunk).length > 0;
  });
}

/** The parts of the responses in consecutive pages, in the order of their first chunks. */
export class ResponseText {
  element = h("div", { class: "viewer-response-parts" });
  #isJson;
  #partCount = 0;
  #paragraphs = new Map();
  #lastIdsByLabel = new Map();
  #decoder = new TextDecoder();
  #incompleteLine = "";

  /** @param {boolean} isJson If false, the stream holds server-sent events or one JSON value per line. */
  constructor(isJson) {
    this.#isJson = isJson;
  }

  /** Whether the oldest parts were removed to keep the page responsive. */
  get hasDroppedParts() {
    return this.#partCount > MAX_PARTS;
  }

  /** Add the text of the next page. */
  add(page) {
    for (const message of this.#isJson ? decodeMessages(page) : this.#splitLines(page)) {
      const chunk = parseChunk(message);
      if (!chunk) continue;
      if (START_TYPES.has(chunk.type)) this.#paragraphs.clear();
      for (const { label, id, text, isComplete } of extractDeltas(chunk)) {
        const paragraph = this.#findPart(label, id);
        if (isComplete) paragraph.replaceChildren();
        appendText(paragraph, text);
      }
      const error = extractError(chunk);
      if (error) appendText(this.#addPart("Error"), error);
    }
  }

  #splitLines(page) {
    if (page.bytes.length === 0) return [];
    const lines = this.#decoder.decode(page.bytes, { stream: true }).split("\n");
    // A whole chunk does not wait for its line feed, which the last line of a stream may lack.
    const mayEndWithChunk = lines.at(-1)?.trimEnd().endsWith("}");
    lines[0] = this.#incompleteLine + lines[0]; // Joining after the split scans a long line only once.
    this.#incompleteLine = mayEndWithChunk && parseChunk(lines.at(-1)) ? "" : (lines.pop() ?? "");
    return lines;
  }

  #findPart(label, id) {
    id ??= this.#lastIdsByLabel.get(label); // In AG-UI, only the first chunk of a part needs an ID.
    this.#lastIdsByLabel.set(label, id);
    const key = JSON.stringify([label, id]);
    if (!this.#paragraphs.has(key)) this.#paragraphs.set(key, this.#addPart(label));
    return this.#paragraphs.get(key);
  }

  #addPart(label) {
    const paragraph = h("p");
    this.element.append(h("div", h("small", { class: "muted" }, label), paragraph));
    this.#partCount++;
    if (this.hasDroppedParts) this.element.firstChild?.remove();
    return paragraph;
  }
}

/** Add text to the last block of a paragraph. A full block ends at the next line feed, where the break is invisible. */
function appendText(paragraph, text) {
  const addBlock = () => paragraph.appendChild(h("span")).appendChild(new Text());
  let node = paragraph.lastChild?.firstChild ?? addBlock();
  let rest = revealControls(text);
  while (rest) {
    const lineFeed = rest.indexOf("\n", BLOCK_CHARS - node.length);
    if (lineFeed < 0) return node.appendData(rest);
    node.appendData(rest.slice(0, lineFeed + 1));
    rest = rest.slice(lineFeed + 1);
    node = addBlock();
  }
}

function decodeMessages({ bytes }) {
  return Array.from(splitArray(bytes), ([start, end]) => decode({ bytes, start, end }));
}

/** Return the JSON object in a message or a line, or null if it has none. */
function parseChunk(message) {
  const json = message.replace(/^data:/, "").trimStart();
  try {
    return json.startsWith("{") ? JSON.parse(json) : null;
  } catch {
    return null;
  }
}

/** Return the message of an error chunk, or null for another chunk. OpenAI's Chat Completions errors have no type. */
function extractError(chunk) {
  const isError = chunk.type ? ERROR_TYPES.has(chunk.type) : chunk.error;
  if (!isError) return null;
  const message = chunk.errorText ?? chunk.message ?? (chunk.error ?? chunk.response?.error)?.message;
  return message && typeof message === "string" ? message : JSON.stringify(chunk);
}

function extractDeltas(chunk) {
  return [...listCandidates(chunk)].filter(({ label, text }) => label && text && typeof text === "string");
}

/** Yield each field of an untrusted chunk that may hold text, with the label and the ID of its part. */
function* listCandidates(chunk) {
  const { type, delta } = chunk;
  if (type === "content_block_delta") {
    yield { label: "Text", id: chunk.index, text: delta?.text };
    yield { label: "Reasoning", id: chunk.index, text: delta?.thinking };
    yield { label: "Tool input", id: chunk.index, text: delta?.partial_json };
  } else if (type === "tool-input-available") {
    yield { label: "Tool input", id: chunk.toolCallId, text: JSON.stringify(chunk.input), isComplete: true };
  } else if (typeof type === "string") {
    const label = LABELS_BY_TYPE.find(([pattern]) => pattern.test(type))?.[1];
    const id = chunk.toolCallId ?? chunk.messageId ?? chunk.item_id ?? chunk.id;
    yield { label, id, text: delta ?? chunk.inputTextDelta };
  }
  for (const choice of toArray(chunk.choices)) {
    const id = [chunk.id, choice.index];
    yield { label: "Reasoning", id, text: choice.delta?.reasoning_content ?? choice.delta?.reasoning };
    yield { label: "Text", id, text: choice.delta?.content };
    yield { label: "Refusal", id, text: choice.delta?.refusal };
    for (const call of toArray(choice.delta?.tool_calls)) {
      yield { label: "Tool input", id: [id, call.index], text: call.function?.arguments };
    }
  }
}

function toArray(value) {
  return Array.isArray(value) ? value.filter(Boolean) : [];
}
