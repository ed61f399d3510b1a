// The events with which a page or the backend changes a chat. docs/reference/tanstack-ai.md has the rules.
import { RequestError } from "../chats/errors.js";
import { copyJson, isObject, isSame, replaceLoneSurrogates, validateMessages } from "../chats/json.js";
import { customEvent, limitResultDepth, MESSAGES_REPLACED } from "./events.js";
import { findParts, findUnansweredCalls, indexById } from "./transcript.js";

/** @import { Event } from "./events.js" */
/** @import { Message, Transcript } from "./transcript.js" */

/** @typedef {{interruptId: string, status: "resolved" | "cancelled", payload?: any}} Resolution */
/** @typedef {{sent: Message[], lastResponseId: string, resume: Resolution[]}} PageRequest */

const CONFLICT_TEXT = "the chat has changed since this page last read it; check its messages and try again";
const UNANSWERED_CALL_ERROR = "The tool call was interrupted.";
const ASSISTANT_PART_TYPES = ["tool-call", "tool-result", "thinking", "subagent"];
/** TanStack AI copies its list for each text event, so every read would take quadratic time in this number. */
const MAX_APPENDED_MESSAGES = 10;

/**
 * @param {Record<string, any>} body
 * @returns {PageRequest}
 * @throws {RequestError} The request is invalid.
 */
export function parseRequest({ messages, lastResponseId, resume = [] }) {
  // The content of other messages is not stored, so it cannot make a request invalid.
  validateMessages(messages, (message) => isMessage(message) && (message.role !== "user" || hasValidParts(message)));
  if (typeof lastResponseId !== "string") {
    throw new RequestError('"lastResponseId" is missing; use chatConnection from durable-streams-cluster/tanstack');
  }
  if (!Array.isArray(resume) || !resume.every(isResolution)) {
    throw new RequestError('"resume" must be an array of objects, each with "interruptId" and "status"');
  }
  return { sent: messages, lastResponseId, resume };
}

/**
 * Return the events that store what a page's request changes.
 * @param {Transcript} transcript
 * @param {PageRequest} request
 * @param {string[]} clientTools
 * @returns {Event[]}
 * @throws {RequestError} The request conflicts with a change that its page has not seen, or supplies a forbidden result.
 */
export function planRequest(transcript, request, clientTools) {
  const { sent, lastResponseId, resume } = request;
  const isCurrent = lastResponseId === transcript.latestId;
  const last = sent[sent.length - 1];
  if (last.role === "user" && resume.length === 0) {
    const messages = isCurrent ? followPage(transcript, sent) : appendQuestions(transcript, request);
    // The backend has removed the question.
    if (messages.at(-1)?.id !== last.id) throw new RequestError(CONFLICT_TEXT, 409);
    return [...encodeChange(transcript, messages, []), ...encodeInterruptions(messages, new Map())];
  }
  const messages = isCurrent ? followPage(transcript, sent) : transcript.messages;
  const results = acceptResults(transcript, messages, request, clientTools);
  const decisions = resume.filter(({ payload }) => typeof (payload?.approved ?? payload) === "boolean");
  const approvals = decisions.map(({ interruptId, payload }) => [interruptId, payload.approved ?? payload]);
  const interruptions = encodeInterruptions(messages, transcript.pendingCalls);
  return [...encodeChange(transcript, messages, approvals), ...results.map(encodeResult), ...interruptions];
}

/**
 * Return the events with which the backend replaces the conversation, or none if nothing changes.
 * @param {Transcript} transcript
 * @param {unknown} updated
 * @returns {Event[]}
 * @throws {Error} A message is invalid.
 */
export function planUpdate(transcript, updated) {
  if (!Array.isArray(updated)) throw new TypeError(`update must return an array of messages, got ${typeof updated}`);
  if (updated.length > 0) validateMessages(updated, (message) => isMessage(message) && hasValidParts(message));
  const versions = transcript.versions;
  const messages = updated.map((message) => toVersion(message, versions));
  if (isSame(messages, transcript.messages)) return [];
  return [encodeReplacement(transcript, messages, { byBackend: true }), ...encodeInterruptions(messages, new Map())];
}

/**
 * Return a copy of the messages for the model. Providers reject the incomplete arguments of an interrupted call.
 * @param {Message[]} messages
 */
export function toPrompt(messages) {
  const prompt = replaceLoneSurrogates(messages);
  for (const call of findParts(prompt, "tool-call")) {
    if (call.state === "error" && call.input === undefined) call.arguments = "{}";
  }
  return prompt;
}

/**
 * Return the conversation that a current page shows. Only the content of questions comes from the page.
 * @param {Transcript} transcript
 * @param {Message[]} sent
 */
function followPage({ versions, overrides }, sent) {
  return sent.flatMap((message) => {
    const override = overrides.get(message.id);
    if (override && !override.replacement) return [];
    if (message.role !== "user") return versions.get(message.id) ?? [];
    const isWithdrawn = override?.withdrawnParts.some((parts) => isSame(parts, message.parts));
    return toVersion(isWithdrawn && override?.replacement ? override.replacement : message, versions);
  });
}

/**
 * Return the conversation with the new questions of a stale page, which must not change anything else.
 * @param {Transcript} transcript
 * @param {PageRequest} request
 */
function appendQuestions({ messages, versions, starts }, { sent, lastResponseId }) {
  const seen = starts.get(lastResponseId)?.messages ?? [];
  if (versions.has(sent[sent.length - 1].id) || hasChanged(seen, sent, messages)) {
    throw new RequestError(CONFLICT_TEXT, 409);
  }
  // Unknown questions before the page's last answer belong to a chat that was deleted or has expired.
  const questions = sent.slice(sent.map(({ role }) => role === "user").lastIndexOf(false) + 1);
  return [...messages, ...questions.filter(({ id }) => !versions.has(id)).map((each) => toVersion(each, versions))];
}

/**
 * Return whether a page has removed or edited a message that it has seen and that is still in the conversation.
 * @param {Message[]} seen
 * @param {Message[]} sent
 * @param {Message[]} stored
 */
function hasChanged(seen, sent, stored) {
  const sentById = indexById(sent);
  const storedById = indexById(stored);
  return seen.some(({ id, role, parts }) => {
    // A page that loads the history merges a message that has only reasoning into the next one.
    const isOnlyThinking = parts.length > 0 && parts.every(({ type }) => type === "thinking");
    if (!storedById.has(id) || isOnlyThinking) return false;
    const sentParts = sentById.get(id)?.parts;
    if (!sentParts) return true;
    return role === "user" && !isSame(sentParts, parts) && !isSame(sentParts, storedById.get(id)?.parts);
  });
}

/**
 * Return the new tool results of a request that continues the latest response.
 * @param {Transcript} transcript
 * @param {Message[]} messages
 * @param {PageRequest} request
 * @param {string[]} clientTools
 */
function acceptResults({ pendingCalls, interrupts }, messages, { sent, resume }, clientTools) {
  const unanswered = findUnansweredCalls(messages);
  /** @param {string} callId */
  const isPending = (callId) => pendingCalls.has(callId) && unanswered.has(callId);
  /** @param {string} callId */
  const isClientCall = (callId) => isPending(callId) && clientTools.includes(unanswered.get(callId).name);
  const sentResults = findParts(sent, "tool-result").filter(({ toolCallId }) => isPending(toolCallId));
  if (sentResults.length + resume.length === 0 || !resume.every(({ interruptId }) => interrupts.has(interruptId))) {
    throw new RequestError("the chat is not waiting for these tool results or approvals", 409);
  }
  // A page adds an error to a call that its user has denied. The backend reports that for its own tools.
  const results = sentResults.filter((part) => isClientCall(part.toolCallId) || !(resume[0] && part.state === "error"));
  const answered = results.map(({ toolCallId }) => ({ toolCallId, name: unanswered.get(toolCallId).name }));
  for (const { interruptId, payload } of resume) {
    const { toolCallId, metadata } = interrupts.get(interruptId);
    // The backend would execute these arguments, while the chat shows the model's.
    if (payload?.editedArgs != null && !isClientCall(toolCallId)) {
      throw new RequestError(
        "an approval cannot change the arguments of a backend tool; send it without editedArgs",
        403,
      );
    }
    // The payload of this kind of interrupt is also a result.
    if (metadata?.kind === "client_tool") answered.push({ toolCallId, name: metadata.toolName });
  }
  const forbidden = answered.find(({ name }) => !clientTools.includes(name));
  if (forbidden) {
    const text = `a page cannot supply the result of the tool "${forbidden.name}", which is not in clientTools`;
    throw new RequestError(text, 403);
  }
  return results;
}

/**
 * Return the events that turn the stored conversation into `messages`. Open pages apply text events at once, and load
 * the history again after a replacement.
 * @param {Transcript} transcript
 * @param {Message[]} messages
 * @param {unknown[]} approvals
 * @returns {Event[]}
 */
function encodeChange(transcript, messages, approvals) {
  const { messages: stored, versions } = transcript;
  const added = messages.slice(stored.length);
  const isAppend =
    approvals.length === 0 &&
    added.length <= MAX_APPENDED_MESSAGES &&
    stored.every((message, index) => message === messages[index]) &&
    added.every((message) => !versions.has(message.id) && isPlainText(message));
  if (!isAppend) return [encodeReplacement(transcript, messages, { approvals })];
  return added.flatMap(({ id: messageId, parts, ...fields }) => [
    { type: "TEXT_MESSAGE_START", messageId, ...fields },
    { type: "TEXT_MESSAGE_CONTENT", messageId, delta: parts[0].content },
    { type: "TEXT_MESSAGE_END", messageId },
  ]);
}

/**
 * @param {Transcript} transcript
 * @param {Message[]} messages
 * @param {object} fields
 */
function encodeReplacement({ messages: stored, versions }, messages, fields) {
  let keep = 0;
  while (keep < stored.length && stored[keep] === messages[keep]) keep++;
  const add = messages.slice(keep).map((message) => (versions.get(message.id) === message ? message.id : message));
  return customEvent(MESSAGES_REPLACED, { keep, add, ...fields });
}

/**
 * Return an error for each unanswered call, because providers reject a prompt in which a call has no result.
 * @param {Message[]} messages
 * @param {Map<string, unknown>} pendingCalls The calls that can still get a result.
 */
function encodeInterruptions(messages, pendingCalls) {
  const callIds = [...findUnansweredCalls(messages).keys()].filter((id) => !pendingCalls.has(id));
  return callIds.map((toolCallId) => encodeResult({ toolCallId, state: "error", error: UNANSWERED_CALL_ERROR }));
}

/**
 * @param {Record<string, any>} part
 * @returns {Event}
 */
function encodeResult({ toolCallId, state, error, content = "", metadata }) {
  const event = { type: "TOOL_CALL_RESULT", messageId: `${toolCallId}-result`, toolCallId, role: "tool" };
  if (state === "error") return { ...event, state: "output-error", content: JSON.stringify({ error }) };
  // TanStack AI reserves the other keys of a result's metadata for the backend.
  const fields = isObject(metadata?.tanstack) ? { metadata: { tanstack: metadata.tanstack } } : {};
  const text = typeof content === "string" ? content : JSON.stringify(content);
  return limitResultDepth({ ...event, ...fields, content: text });
}

/**
 * Return the stored version of a message if it is equal, and otherwise a copy with only the fields that are stored.
 * @param {Message} message
 * @param {Map<string, Message>} versions
 * @returns {Message}
 */
function toVersion({ id, role, parts, name, metadata }, versions) {
  const copy = copyJson({ id, role, parts, name: name ?? undefined, metadata: metadata ?? undefined });
  const stored = versions.get(id);
  return stored && isSame(copyJson(stored), copy) ? stored : copy;
}

/**
 * Return whether AG-UI's text events can carry a whole message.
 * @param {Message} message
 */
function isPlainText({ parts }) {
  return parts.length === 1 && parts[0].content !== "" && isSame(parts[0], { type: "text", content: parts[0].content });
}

/** @param {any} value */
function isMessage(value) {
  if (!isObject(value) || typeof value.id !== "string" || value.id === "") return false;
  return typeof value.role === "string" && Array.isArray(value.parts) && isObject(value.metadata ?? {});
}

/** @param {Message} message */
function hasValidParts({ role, parts }) {
  return parts.every((part) => {
    if (typeof part?.type !== "string") return false;
    if (part.type === "text") return typeof part.content === "string";
    return role !== "user" || !ASSISTANT_PART_TYPES.includes(part.type);
  });
}

/** @param {any} value */
function isResolution(value) {
  return typeof value?.interruptId === "string" && ["resolved", "cancelled"].includes(value.status);
}
