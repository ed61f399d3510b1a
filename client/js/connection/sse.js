// The encoding of server-sent events.

/** @import { Page, StreamRead } from "./fetch.js" */

/** The server sends LF, but a relay may encode the events again with any line end of the standard. */
const LINE_END = /\r\n|\r|\n/;

/** Return a function that takes the next chunk of an SSE response, and yields the events that it completes. */
export function createEventParser() {
  const decoder = new TextDecoder();
  let partialLine = "";
  let endsWithCr = false;
  let event = "";
  let label = "";
  /** @type {string[]} */
  let dataLines = [];
  /** @param {Uint8Array} chunk */
  return function* parse(chunk) {
    const text = decoder.decode(chunk, { stream: true });
    if (text === "") return;
    const lines = text.split(LINE_END);
    // The CR of a CRLF that spans two chunks has already ended its line.
    if (endsWithCr && text.startsWith("\n")) lines.shift();
    endsWithCr = text.endsWith("\r");
    lines[0] = partialLine + lines[0];
    partialLine = lines.pop() ?? "";
    for (const line of lines) {
      const value = line.slice(line.indexOf(":") + 1).replace(/^ /, "");
      if (line.startsWith("event:")) event = value;
      else if (line.startsWith("id:")) label = value;
      else if (line.startsWith("data:")) dataLines.push(value);
      else if (line === "" && dataLines.length > 0) {
        yield { event, data: dataLines.join("\n"), label };
        dataLines = [];
      }
    }
  };
}

/** @param {Page} page */
export function encodeEvents({ payload, control }) {
  const dataEvent = payload && `event: data\ndata: ${payload.replaceAll("\n", "\ndata: ")}\n\n`;
  return new TextEncoder().encode(`${dataEvent}event: control\ndata: ${JSON.stringify(control)}\n\n`);
}

/**
 * @param {string} payload
 * @param {StreamRead["format"]} format
 */
export function decodePayload(payload, { encoding }) {
  return encoding === "base64" ? decodeBase64(payload) : payload;
}

/** @param {string} encoded */
export function decodeBase64(encoded) {
  const text = atob(encoded);
  // `Uint8Array.from` with a mapping function takes 30 times as long as this loop.
  const bytes = new Uint8Array(text.length);
  for (let index = 0; index < text.length; index++) bytes[index] = text.charCodeAt(index);
  return bytes;
}
