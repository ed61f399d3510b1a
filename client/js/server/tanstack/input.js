// The allow lists for the questions, tool results and interrupt answers of a TanStack AI page.
import { genericInterruptContinuationFromDescriptor, wrapGenericInterruptContinuation } from "@tanstack/ai/client";
import { RequestError } from "../chats/errors.js";
import { MEDIA_TYPES } from "../chats/file-urls.js";
import { countValues, DENIAL_PREFIX, pickAllowed, pickMetadata } from "../chats/input.js";
import { countTextValues, createMatcher, isSame, validateValueCount } from "../chats/json.js";
import { customName, MESSAGES_REPLACED } from "./events.js";

/** @import { FileUrlValidator } from "../chats/file-urls.js" */
/** @import { Event } from "./events.js" */
/** @import { Resolution } from "./requests.js" */
/** @import { Message, Part, Transcript } from "./transcript.js" */

/** A source of type `file` names a file in the application's account at the provider, which may be another user's. */
const SOURCE_TYPES = ["data", "url"];
const NON_FINITE_NUMBER = /([[,:\s])(?:NaN|-?Infinity)/g;

/**
 * Return the message to store for a page's question. An echo of a stored version keeps all fields of that version.
 * @param {Message} sent
 * @param {Message[]} versions The stored versions of the message, newest first.
 * @returns {Message}
 * @throws {RequestError} The question has the ID of an answer, or a part that only the backend may supply.
 */
export function resolveQuestion(sent, versions) {
  if (versions.length > 0 && versions[0].role !== "user") {
    throw new RequestError(`the role of message "${sent.id}" must be "${versions[0].role}"`);
  }
  const parts = sent.parts.map(toAllowedPart);
  const hasSameParts = createMatcher(parts);
  const stored = versions.find((version) => version.role === "user" && hasSameParts(version.parts.map(toAllowedPart)));
  if (!stored) requireAllowedTypes(parts);
  if (stored && isSame(pickMetadata(stored), pickMetadata(sent))) return stored;
  return { id: sent.id, role: "user", parts: stored?.parts ?? parts, ...pickMetadata(sent) };
}

/**
 * Return the `content` and the `metadata` to store for the result of a client tool.
 * @param {Partial<Part>} result
 */
export function toAllowedResult({ content = "", metadata }) {
  const text = typeof content === "string" ? content : JSON.stringify(content);
  if (metadata?.tanstack?.toolResultKind === "text") {
    return { content: text, metadata: { tanstack: { toolResultKind: "text" } } };
  }
  validateValueCount(countOutputValues(text));
  let output;
  try {
    output = JSON.parse(text);
  } catch {
    return { content: text };
  }
  return { content: isContent(output) ? JSON.stringify(toAllowedContent(output)) : text };
}

/**
 * Return the `resume` option of `chat()`. The description of each interrupt comes from the store.
 * @param {Transcript} transcript
 * @param {Resolution[]} resume The answers of a request that `planRequest` has accepted.
 * @returns {Resolution[]}
 */
export function resolveResume({ interrupts }, resume) {
  return resume.map(({ interruptId, status, payload, metadata }) => {
    /** @type {Resolution} */
    const resolution = { interruptId, status };
    if (payload !== undefined) resolution.payload = isContent(payload) ? toAllowedContent(payload) : payload;
    const interrupt = interrupts.get(interruptId);
    // An AG-UI agent such as pydantic-ai makes the reason of a denial the tool's whole result.
    const isApproval = interrupt.toolCallId && interrupt.metadata?.kind !== "client_tool";
    if (isApproval && payload?.approved === false && typeof payload.reason === "string") {
      resolution.payload = { ...payload, reason: DENIAL_PREFIX + payload.reason };
    }
    const continuation = genericInterruptContinuationFromDescriptor(interrupt);
    if (continuation) {
      resolution.metadata = wrapGenericInterruptContinuation(continuation);
    } else if (interrupt.metadata?.kind === "client_tool" && metadata?.tanstack?.state === "output-error") {
      resolution.metadata = { tanstack: { state: "output-error" } };
    }
    return resolution;
  });
}

/**
 * Throw a `RequestError` if a result's event or the answer to an interrupt has a file that a page may not supply.
 * @param {FileUrlValidator} files
 * @param {Event[]} results
 * @param {Resolution[]} resume
 */
export function validateOutputFiles(files, results, resume) {
  const contents = results.map(({ content }) => content);
  // TanStack AI makes the inner payload of a denial the tool's result.
  const payloads = resume.flatMap(({ payload }) => [payload, payload?.payload]);
  for (const output of [...contents, ...payloads]) files.validateOutput(parseOutput(output));
}

/**
 * Return an output as the most lenient framework reads it. pydantic-ai also parses one that is marked as text, and
 * accepts `NaN` and `Infinity`.
 * @param {unknown} output
 */
function parseOutput(output) {
  if (typeof output !== "string") return output;
  validateValueCount(countOutputValues(output));
  try {
    return JSON.parse(output.replace(NON_FINITE_NUMBER, "$1null"));
  } catch {
    return output;
  }
}

/**
 * Return the number of JSON values that an event counts against the chat's limit. Only the types of events that can
 * carry a page's values count, so the length of an answer does not matter.
 * @param {Event} event
 */
export function countEventValues(event) {
  if (event.type === "TOOL_CALL_RESULT") return countOutputValues(event.content);
  return event.type === "TEXT_MESSAGE_START" || customName(event) === MESSAGES_REPLACED ? countValues(event) : 0;
}

/**
 * Count the JSON values of a tool's output. Each load parses an output that is JSON text.
 * @param {unknown} output
 */
export function countOutputValues(output) {
  return typeof output === "string" && /^\s*[[{]/.test(output) ? countTextValues(output) : countValues(output);
}

/**
 * Return whether TanStack AI may pass a tool's output to the provider as parts, instead of as JSON text.
 * @param {unknown} output
 */
function isContent(output) {
  return Array.isArray(output) && output.every((part) => isText(part) || isMedia(part));
}

/** @param {Part[]} parts */
function toAllowedContent(parts) {
  requireAllowedTypes(parts);
  return parts.map(toAllowedPart);
}

/** @param {Part[]} parts */
function requireAllowedTypes(parts) {
  for (const part of parts) {
    if (isText(part) || part.type.startsWith("data-")) continue;
    if (!isMedia(part) || !SOURCE_TYPES.includes(part.source.type)) {
      throw new RequestError('a page can supply only text, "data-" parts, and media with a "data" or "url" source');
    }
  }
}

/**
 * @param {Part} part
 * @returns {Part}
 */
function toAllowedPart(part) {
  const { type } = part;
  if (isText(part)) return { type, content: part.content };
  if (!isMedia(part)) return { type, ...pickAllowed(part, ["id"], ["data"]) };
  const source = pickAllowed(part.source, ["type", "value", "mimeType"]);
  // The metadata of a part holds the provider's options.
  const filename = part.metadata?.filename;
  return typeof filename === "string" ? { type, source, metadata: { filename } } : { type, source };
}

/** @param {Part} part */
function isText(part) {
  return part?.type === "text" && typeof part.content === "string";
}

/** @param {Part} part */
function isMedia(part) {
  return MEDIA_TYPES.includes(part?.type) && typeof part.source?.value === "string";
}
