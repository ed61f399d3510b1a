/** The chunks of the Vercel AI SDK. They yield the same parts as in the history of the chat backends. */

import { describeError } from "./parts.js";

/** A builder that applies the chunks of UI message streams to a list of parts. */
export class AiSdkBuilder {
  #parts;
  /** The parts of the current step, which `reset-step` discards. */
  #stepParts = [];
  /** The parts that deltas can extend, by label and ID. */
  #openParts = { Text: new Map(), Reasoning: new Map(), "Tool input": new Map() };

  /** @param {import("./parts.js").PartList} parts */
  constructor(parts) {
    this.#parts = parts;
  }

  /** Apply a chunk. Ignore one of another format. */
  apply(chunk) {
    switch (chunk.type) {
      case "start":
        return this.#forgetParts();
      case "start-step":
        this.#stepParts = [];
        return this.#openParts["Tool input"].clear(); // Some providers reuse a call ID in a later step.
      case "reset-step":
        for (const part of this.#stepParts) this.#parts.remove(part);
        return this.#forgetParts();
      case "text-start":
      case "text-delta":
      case "text-end":
        return this.#applyText("Text", chunk);
      case "reasoning-start":
      case "reasoning-delta":
      case "reasoning-end":
        return this.#applyText("Reasoning", chunk);
      case "tool-input-start":
      case "tool-input-delta":
        return this.#findPart("Tool input", chunk.toolCallId).append(chunk.inputTextDelta);
      case "tool-input-available":
        return this.#completeInput(chunk);
      case "tool-input-error":
        // The input is the model's text if that is not valid JSON.
        if (typeof chunk.input === "string") this.#findPart("Tool input", chunk.toolCallId).replace(chunk.input);
        else this.#completeInput(chunk);
        return this.#addPart("Error").append(describeError(chunk));
      case "tool-output-error":
        return this.#addPart("Error").append(describeError(chunk));
    }
  }

  #applyText(label, { type, id, delta }) {
    if (!type.endsWith("-delta")) this.#openParts[label].delete(id);
    if (!type.endsWith("-end")) this.#findPart(label, id).append(delta);
  }

  #completeInput({ toolCallId, input }) {
    this.#findPart("Tool input", toolCallId).replace(JSON.stringify(input));
  }

  #findPart(label, id) {
    const partsById = this.#openParts[label];
    if (!partsById.has(id)) partsById.set(id, this.#addPart(label));
    return partsById.get(id);
  }

  #addPart(label) {
    const part = this.#parts.add(label);
    this.#stepParts.push(part);
    return part;
  }

  #forgetParts() {
    this.#stepParts = [];
    for (const partsById of Object.values(this.#openParts)) partsById.clear();
  }
}
