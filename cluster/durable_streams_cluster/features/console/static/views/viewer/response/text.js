/** AI responses as joined text. It reads the chunks of the Vercel AI SDK, AG-UI, OpenAI and Anthropic. */

import { parseExactly, splitArray } from "../json.js";
import { decode } from "../rows.js";
import { AgUiBuilder } from "./ag-ui.js";
import { AiSdkBuilder } from "./ai-sdk.js";
import { AiSdkChatBuilder } from "./ai-sdk-chat.js";
import { PartList, toArray } from "./parts.js";
import { ProviderBuilder } from "./providers.js";

/** The event of a TanStack AI chat whose value is a copy of all retained events before it. */
const COMPACTED = "durable-streams.compacted";
/** Detection runs on every page of every stream, so it parses only the pages that match this. */
const CHUNK_HINT = /"(delta|inputTextDelta|tool-input-available|retained|MESSAGES_SNAPSHOT|durable-streams\.[\w-]+)"/;

/** Return whether a page has text of an AI response. Errors do not count, because many other streams have them too. */
export function hasResponseChunks(page, isJson) {
  if (!CHUNK_HINT.test(new TextDecoder().decode(page.bytes))) return false;
  const text = new ResponseText(isJson);
  text.add(page);
  return Array.from(text.parts.element.querySelectorAll("small")).some((label) => label.textContent !== "Error");
}

/** The parts of the responses in consecutive pages. */
export class ResponseText {
  parts = new PartList();
  /** Whether a compaction has supplied everything before it, even if the pages lack the start of the stream. */
  isCompacted = false;
  #isJson;
  #builders = createBuilders(this.parts);
  #decoder = new TextDecoder();
  #incompleteLine = "";

  /** @param {boolean} isJson If false, the stream holds server-sent events or one JSON value per line. */
  constructor(isJson) {
    this.#isJson = isJson;
  }

  /** Add the text of the next page. */
  add(page) {
    for (const message of this.#isJson ? decodeMessages(page) : this.#splitLines(page)) {
      const chunk = parseChunk(message);
      if (chunk?.type === "CUSTOM" && chunk.name === COMPACTED) this.#restart(toArray(chunk.value));
      else if (chunk) this.#apply(chunk);
    }
  }

  /** Replace the text with that of a compaction. The originals stay in the stream until it is trimmed. */
  #restart(events) {
    this.parts = new PartList();
    this.isCompacted = true;
    this.#builders = createBuilders(this.parts);
    for (const event of events) this.#apply(event);
  }

  #apply(chunk) {
    for (const builder of this.#builders) builder.apply(chunk);
  }

  #splitLines(page) {
    if (page.bytes.length === 0) return [];
    const lines = this.#decoder.decode(page.bytes, { stream: true }).split(/[\r\n]/);
    // A whole chunk does not wait for its line feed, which the last line of a stream may lack.
    const mayEndWithChunk = lines.at(-1)?.trimEnd().endsWith("}");
    lines[0] = this.#incompleteLine + lines[0]; // Joining after the split scans a long line only once.
    this.#incompleteLine = mayEndWithChunk && parseChunk(lines.at(-1)) ? "" : (lines.pop() ?? "");
    return lines;
  }
}

function createBuilders(parts) {
  return [new AiSdkBuilder(parts), new AiSdkChatBuilder(parts), new AgUiBuilder(parts), new ProviderBuilder(parts)];
}

/** Return the text of each message in a page of a JSON stream. */
export function decodeMessages({ bytes }) {
  return Array.from(splitArray(bytes), ([start, end]) => decode({ bytes, start, end }));
}

/** Return the JSON object in a message or a line, or null if it has none. */
export function parseChunk(message) {
  const json = message.replace(/^data:/, "").trimStart();
  try {
    return json.startsWith("{") ? parseExactly(json) : null;
  } catch {
    return null;
  }
}
