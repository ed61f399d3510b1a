/** AI responses as joined text. It reads the chunks of the Vercel AI SDK, AG-UI, OpenAI and Anthropic. */

import { h } from "../../lib/dom.js";
import { revealControls } from "./formats.js";
import { decode, splitMessages } from "./rows.js";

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
/** Detection runs on every page of every stream, so it looks only at the start. */
const SAMPLE_BYTES = 64 * 1024;
const MAX_PARTS = 1000;

/** Return whether a page has chunks of an AI response. */
export function hasResponseChunks(page, isJson) {
  const sample = { key: page.key, bytes: page.bytes.subarray(0, SAMPLE_BYTES) };
  const text = new TextDecoder().decode(sample.bytes);
  if (!/"(delta|inputTextDelta|tool-input-available)"/.test(text)) return false;
  const messages = isJson ? splitMessages(sample).map((record) => decode(record)) : text.split("\n");
  // Errors do not count, because many other streams have them too.
  return messages.some((message) => extractDeltas(parseChunk(message)).length > 0);
}

/** The parts of the responses in consecutive pages, in the order of their first chunks. */
export class ResponseText {
  element = h("div", { class: "stack" });
  #isJson;
  #textNodes = new Map();
  #lastIdsByLabel = new Map();
  #decoder = new TextDecoder();
  #incompleteLine = "";

  /** @param {boolean} isJson If false, the stream holds server-sent events or one JSON value per line. */
  constructor(isJson) {
    this.#isJson = isJson;
  }

  /** Add the text of the next page. */
  add(page) {
    for (const chunk of this.#split(page).map(parseChunk)) {
      if (START_TYPES.has(chunk.type)) this.#textNodes.clear();
      for (const { label, id, text, isComplete } of extractDeltas(chunk)) {
        const part = this.#findPart(label, id);
        if (isComplete) part.data = "";
        part.appendData(revealControls(text));
      }
      const error = extractError(chunk);
      if (error) this.#addPart("Error").appendData(revealControls(error));
    }
  }

  #split(page) {
    if (this.#isJson) return splitMessages(page).map((record) => decode(record));
    const lines = this.#decoder.decode(page.bytes, { stream: true }).split("\n");
    lines[0] = this.#incompleteLine + lines[0]; // Joining after the split scans a long line only once.
    this.#incompleteLine = lines.pop() ?? "";
    return lines;
  }

  #findPart(label, id) {
    id ??= this.#lastIdsByLabel.get(label); // In AG-UI, only the first chunk of a part needs an ID.
    this.#lastIdsByLabel.set(label, id);
    const key = JSON.stringify([label, id]);
    if (!this.#textNodes.has(key)) this.#textNodes.set(key, this.#addPart(label));
    return this.#textNodes.get(key);
  }

  #addPart(label) {
    const textNode = new Text();
    this.element.append(h("div", h("small", { class: "muted" }, label), h("p", textNode)));
    if (this.element.childElementCount > MAX_PARTS) this.element.firstChild?.remove();
    return textNode;
  }
}

function parseChunk(message) {
  const json = message.replace(/^data:/, "").trimStart();
  try {
    return json.startsWith("{") ? JSON.parse(json) : {};
  } catch {
    return {};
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
