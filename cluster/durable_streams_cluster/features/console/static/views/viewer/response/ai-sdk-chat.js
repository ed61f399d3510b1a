/** The records in the stream of an AI SDK chat. `server/ai-sdk/transcript.js` of the JavaScript package defines them. */

import { isText, nameSpeaker, toArray } from "./parts.js";

/** @import { Part, PartList } from "./parts.js" */

/** A bound on the position that an untrusted record can name. */
const MAX_MESSAGES = 100_000;

/** A builder that applies the records of a chat to a list of parts. */
export class AiSdkChatBuilder {
  #parts;
  /** The newest version of each message, by ID. */
  #messagesById = new Map();
  /** @type {Part[][]} The parts of each message in the conversation. */
  #conversation = [];

  /** @param {PartList} parts */
  constructor(parts) {
    this.#parts = parts;
  }

  /** Apply a record. Ignore a chunk of another format. */
  apply({ responseId, retained, result, keep, messages, ids, isUpdate }) {
    if (!isText(responseId) || !Array.isArray(retained)) return;
    if (result) this.#replaceMessages(this.#conversation.length - 1, [this.#store(result)]);
    if (!Number.isInteger(keep)) return; // A compaction has only the result.
    for (const message of toArray(messages)) this.#store(message);
    const added = toArray(ids).map((id) => this.#messagesById.get(id) ?? {});
    this.#replaceMessages(keep, added);
    if (!isUpdate) this.#addNote(`The response is in the stream "-/${responseId}" under this chat's path.`);
  }

  /** Return the whole message. A part is null if the previous version has it. */
  #store(compressed) {
    const oldParts = this.#messagesById.get(compressed.id)?.parts ?? [];
    const parts = Array.isArray(compressed.parts) ? compressed.parts : [];
    const message = { ...compressed, parts: parts.map((part, index) => part ?? oldParts[index]) };
    this.#messagesById.set(message.id, message);
    return message;
  }

  #replaceMessages(keep, messages) {
    for (const part of this.#conversation.splice(keep).flat()) this.#parts.remove(part);
    // The kept messages may precede the loaded history.
    this.#conversation.length = Math.max(0, Math.min(keep, MAX_MESSAGES));
    for (const message of messages) this.#conversation.push(this.#addMessage(message));
  }

  #addMessage({ role, parts, metadata }) {
    const added = toArray(parts).flatMap(({ type, text, input, rawInput, errorText }) => [
      this.#addPart(type === "reasoning" ? "Reasoning" : "Text", text, role),
      this.#addPart("Tool input", isText(rawInput) ? rawInput : JSON.stringify(input)),
      this.#addPart("Error", errorText),
    ]);
    if (metadata?.responseStatus === "failed") added.push(this.#addPart("Error", "The response has failed."));
    return added.flat();
  }

  #addNote(text) {
    this.#conversation.at(-1)?.push(...this.#addPart("Note", text));
  }

  /** Return a list of the new part, which is empty if there is no text. */
  #addPart(label, text, role) {
    if (!isText(text)) return [];
    const part = this.#parts.add(label, label === "Text" ? nameSpeaker(role) : label);
    part.append(text);
    return [part];
  }
}
