/** The chunks of OpenAI's Chat Completions and Responses, and of Anthropic's Messages. */

import { describeError, isText, toArray } from "./parts.js";

/** @import { Label, Part, PartList } from "./parts.js" */

/** Chunks after which the IDs of parts may repeat. */
const START_TYPES = new Set(["message_start", "response.created"]);
const ERROR_TYPES = new Set(["error", "response.failed"]);
/** @type {[type: RegExp, label: Label][]} */
const LABELS_BY_TYPE = [
  [/^response\.output_text\.delta$/, "Text"],
  [/^response\.refusal\.delta$/, "Refusal"],
  [/^response\.reasoning\w*\.delta$/, "Reasoning"],
  [/^response\.function_call_arguments\.delta$/, "Tool input"],
];

/** A builder that applies the chunks of model providers to a list of parts. */
export class ProviderBuilder {
  #parts;
  /** @type {Map<string, Part>} The parts of Responses and Messages, by label and ID. */
  #partsByKey = new Map();
  /** @type {Map<unknown, Choice>} The unfinished choices of Chat Completions, by index. */
  #choices = new Map();

  /** @param {PartList} parts */
  constructor(parts) {
    this.#parts = parts;
  }

  /** Apply a chunk. Ignore one of another format. */
  apply(chunk) {
    const { type, delta } = chunk;
    if (START_TYPES.has(type)) {
      this.#partsByKey.clear();
    } else if (type === "content_block_delta") {
      this.#append("Text", chunk.index, delta?.text);
      this.#append("Reasoning", chunk.index, delta?.thinking);
      this.#append("Tool input", chunk.index, delta?.partial_json);
    } else if (typeof type === "string") {
      const label = LABELS_BY_TYPE.find(([pattern]) => pattern.test(type))?.[1];
      if (label) this.#append(label, chunk.item_id, delta);
    }
    for (const choice of toArray(chunk.choices)) this.#applyChoice(chunk.id, choice);
    const isError = type ? ERROR_TYPES.has(type) : chunk.error; // The errors of Chat Completions have no type.
    if (isError) this.#parts.add("Error").append(describeError(chunk));
  }

  #append(label, id, text) {
    if (!isText(text)) return;
    const key = JSON.stringify([label, id]);
    const part = this.#partsByKey.get(key) ?? this.#parts.add(label);
    this.#partsByKey.set(key, part);
    part.append(text);
  }

  /** Some servers give each chunk another ID. It starts a response only in a chunk that has nothing but the role. */
  #applyChoice(id, { index = 0, delta, finish_reason: finishReason }) {
    const { role, ...content } = delta ?? {};
    const isStart = role && !Object.values(content).some(Boolean) && !finishReason;
    let choice = this.#choices.get(index);
    if (!choice || (isStart && id !== choice.firstId)) choice = new Choice(this.#parts, id);
    this.#choices.set(index, choice);
    choice.apply(content);
    if (finishReason) this.#choices.delete(index);
  }
}

/** A choice of Chat Completions. Its text has no IDs, so a part ends when another kind of content begins. */
class Choice {
  #parts;
  /** @type {?Part} */
  #lastPart = null;
  /** @type {Map<unknown, {id: unknown, part: Part}>} The latest call at each index. */
  #calls = new Map();

  /**
   * @param {PartList} parts
   * @param {unknown} firstId The ID of the first chunk.
   */
  constructor(parts, firstId) {
    this.#parts = parts;
    this.firstId = firstId;
  }

  apply(delta) {
    this.#append("Reasoning", delta.reasoning_content || delta.reasoning);
    for (const item of toArray([delta.content].flat())) {
      if (item.type === "thinking" || item.type === "reasoning") {
        const pieces = [item.thinking, item.summary, item.text].flat();
        for (const piece of pieces) this.#append("Reasoning", piece?.text ?? piece);
      } else {
        this.#append("Text", item.text ?? item);
        this.#append("Refusal", item.refusal);
      }
    }
    this.#append("Refusal", delta.refusal);
    for (const fragment of toArray(delta.tool_calls)) this.#applyCall(fragment);
  }

  #append(label, text) {
    if (!isText(text)) return;
    const last = this.#lastPart;
    const part = last && last.label === label ? last : this.#parts.add(label);
    part.append(text);
    this.#lastPart = part;
  }

  #applyCall({ index, id, function: fields }) {
    let call = this.#calls.get(index);
    // Some servers give all calls the same index.
    if (!call || (id && fields?.name && id !== call.id)) {
      call = { id, part: this.#parts.add("Tool input") };
      this.#lastPart = call.part;
      this.#calls.set(index, call);
    }
    call.part.append(fields?.arguments);
  }
}
