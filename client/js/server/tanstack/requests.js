// The events with which a page or the backend changes a chat. docs/reference/tanstack-ai.md has the rules.
import { RequestError } from "../chats/errors.js";
import { FileUrlValidator } from "../chats/file-urls.js";
import { requireCapacity, validateChatValueCount } from "../chats/input.js";
import { copyJson, createMatcher, isObject, isSame, validateMessages } from "../chats/json.js";
import { ChatBusyError, ForeignAnswerError, isOwnResponse } from "../chats/members.js";
import { isReference, resolveReferences, validateChange } from "../chats/references.js";
import { customEvent, customName, limitResultDepth, MESSAGES_REPLACED } from "./events.js";
import { countEventValues, countOutputValues, resolveQuestion, toAllowedResult, validateOutputFiles } from "./input.js";
import { UNANSWERED_CALL_ERROR } from "./prompt.js";
import { findAnswerStart, findParts, findUnansweredCalls, indexById, isActivity } from "./transcript.js";

/** @import { Change } from "../chats/references.js" */
/** @import { Event } from "./events.js" */
/** @import { Message, Transcript } from "./transcript.js" */

/**
 * @typedef {{interruptId: string, status: "resolved" | "cancelled", payload?: any,
 *   metadata?: {tanstack?: {state?: string}}}} Resolution
 */

/**
 * @typedef {object} PageRequest
 * @property {Change<Message>} change Its references are to the history `after`.
 * @property {Set<string> | undefined} removedIds The messages that the page has shown and its user has removed. Only
 *   `chatConnection` sends them.
 * @property {string | undefined} lastResponseId The latest response that the page has seen, if it names one.
 * @property {string} awaitedResponseId The response for which the question has waited, or an empty string.
 * @property {Resolution[]} resume
 * @property {string} requestId
 * @property {string} after The `lastResponseId` of the history that the page already has.
 */

/** @typedef {PageRequest & {sent: Message[]}} ResolvedRequest `sent` has all messages of the page. */

const CONFLICT_TEXT = "the chat has changed since this page last read it; check its messages and try again";
const UNPROVEN_TEXT =
  "the request lacks or changes stored messages; reload the page, or use chatConnection to remove messages";
const MAX_REQUEST_ID_LENGTH = 128;
const ASSISTANT_PART_TYPES = ["tool-call", "tool-result", "thinking", "subagent"];
/** TanStack AI copies its list for each text event, so every read would take quadratic time in this number. */
const MAX_APPENDED_MESSAGES = 10;

/**
 * @param {Record<string, any>} body
 * @returns {PageRequest}
 * @throws {RequestError} The request is invalid.
 */
export function parseRequest(body) {
  // The content of other messages is not stored, so it cannot make a request invalid.
  validateChange(body, (message) => isMessage(message) && (message.role !== "user" || hasValidParts(message)));
  const { previousMessageId, messages, data, lastResponseId, removedIds, resume = [], runId = "", after } = body;
  if (!isText(runId) || runId.length > MAX_REQUEST_ID_LENGTH) {
    throw new RequestError(`"runId" must be a string of at most ${MAX_REQUEST_ID_LENGTH} characters`);
  }
  if (!Array.isArray(resume) || !resume.every(isResolution)) {
    throw new RequestError('"resume" must be an array of objects, each with "interruptId" and "status"');
  }
  if (new Set(resume.map(({ interruptId }) => interruptId)).size < resume.length) {
    throw new RequestError('"resume" must answer each interrupt only once');
  }
  // Only pages send `data`. Any other caller has seen no response, so it can only add messages.
  const defaultResponseId = data === undefined ? "" : undefined;
  return {
    change: { previousMessageId, messages },
    removedIds: removedIds && new Set(removedIds),
    // The official transport can send application data only.
    lastResponseId: [lastResponseId, data?.lastResponseId].find(isText) ?? defaultResponseId,
    awaitedResponseId: isText(body.awaitedResponseId) ? body.awaitedResponseId : "",
    resume,
    requestId: runId,
    after: isText(after) ? after : "",
  };
}

/**
 * Return the events that store what a page's request changes.
 * @param {Transcript} transcript
 * @param {PageRequest} request
 * @param {string[]} clientTools
 * @param {string} user
 * @param {string[]} [fileOrigins] The origins of the file URLs that the page may supply.
 * @returns {Event[]}
 * @throws {RequestError} The request conflicts with a change that its page has not seen, supplies a forbidden result, or
 *   would interrupt or continue another member's answer.
 */
export function planRequest(transcript, request, clientTools, user, fileOrigins = []) {
  const isOwn = isOwnResponse(transcript.answerUser, user);
  if (transcript.activeId && !isOwn) throw new ChatBusyError();
  if (request.awaitedResponseId && request.awaitedResponseId !== transcript.latestId) throw new ChatBusyError();
  const sent = listSentMessages(transcript, request);
  const events = encodeRequest(transcript, { ...request, sent }, clientTools);
  if (!isOwn && hasOnlyResults(transcript, { ...request, sent })) throw new ForeignAnswerError();
  const files = new FileUrlValidator(fileOrigins, [...transcript.removed, ...transcript.messages]);
  for (const question of findNewMessages(events)) files.validateQuestion(question);
  const results = events.filter(({ type }) => type === "TOOL_CALL_RESULT");
  validateOutputFiles(files, results, request.resume);
  let { valueCount } = transcript;
  for (const event of events) valueCount += countEventValues(event);
  // The response can store a payload as the result of a tool.
  for (const { payload } of request.resume) valueCount += countOutputValues(payload);
  validateChatValueCount(valueCount);
  return events;
}

/**
 * Return whether a valid request continues an answer without a decision by its user.
 * @param {Transcript} transcript
 * @param {ResolvedRequest} request
 */
function hasOnlyResults({ interrupts }, { sent, resume }) {
  if (resume.length === 0) return sent.at(-1)?.role !== "user";
  return resume.every(({ interruptId }) => interrupts.get(interruptId).metadata?.kind === "client_tool");
}

/**
 * Return all messages of a page. The tool results in a referenced answer are not the page's, so it has no parts.
 * @param {Transcript} transcript
 * @param {PageRequest} request
 * @returns {Message[]}
 */
function listSentMessages({ messages, starts, latestId }, { change, after }) {
  const history = after === latestId ? messages : (starts.get(after)?.messages ?? []);
  const known = history.map((message) => (message.role === "user" ? message : { ...message, parts: [] }));
  const sent = resolveReferences(change, known);
  if (sent) return sent;
  // The page shows a chat that was deleted, so only what follows its references can still apply.
  const uploaded = change.messages.slice(change.messages.map(isReference).lastIndexOf(true) + 1);
  if (uploaded.length === 0) throw new RequestError(CONFLICT_TEXT, 409);
  return /** @type {Message[]} */ (uploaded);
}

/**
 * @param {Transcript} transcript
 * @param {ResolvedRequest} request
 * @param {string[]} clientTools
 * @returns {Event[]}
 */
function encodeRequest(transcript, request, clientTools) {
  const { sent, resume } = request;
  const allVersions = [...transcript.removed, ...transcript.messages];
  const isProven = hasShownAllTurns(transcript, request);
  const last = sent[sent.length - 1];
  if (last.role === "user" && resume.length === 0) {
    const messages = isProven ? followPage(transcript, request, last.id) : applyQuestion(transcript, request);
    // The backend has removed the question.
    if (messages.at(-1)?.id !== last.id) throw new RequestError(CONFLICT_TEXT, 409);
    requireCapacity(messages, allVersions);
    return [
      ...findShadowedCallIds(transcript.messages, messages).map(encodeInterruption),
      ...encodeChange(transcript, messages, []),
      ...encodeInterruptions(messages, new Map()),
    ];
  }
  const messages = isProven ? followPage(transcript, request) : transcript.messages;
  const results = acceptResults(transcript, messages, request, clientTools);
  requireSameLastTurn(transcript.messages, messages);
  requireCapacity(messages, allVersions);
  const resolved = resume.filter(
    ({ interruptId, status }) =>
      status === "resolved" && transcript.interrupts.get(interruptId).metadata?.kind === "approval",
  );
  const decisions = resolved.filter(({ payload }) => typeof (payload?.approved ?? payload) === "boolean");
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
  return isSame(messages, transcript.messages) ? [] : encodeUpdate(transcript, messages);
}

/**
 * Return the events that undo the latest response, or none unless it is a regeneration that has failed early.
 * @param {Transcript} transcript
 */
export function planUndo(transcript) {
  const messages = transcript.planRestoration();
  return messages ? encodeUpdate(transcript, messages) : [];
}

/**
 * @param {Transcript} transcript
 * @param {Message[]} messages
 * @returns {Event[]}
 */
function encodeUpdate(transcript, messages) {
  return [encodeReplacement(transcript, messages, { byBackend: true }), ...encodeInterruptions(messages, new Map())];
}

/**
 * Return the new or changed user messages that the result of `planRequest` stores.
 * @param {Event[]} events
 * @returns {Message[]}
 */
export function findNewMessages(events) {
  return events.flatMap((event, index) => {
    if (customName(event) === MESSAGES_REPLACED) return event.value.add.filter(isObject);
    if (event.type !== "TEXT_MESSAGE_START") return [];
    const { type, messageId, ...fields } = event;
    return { id: messageId, ...fields, parts: [{ type: "text", content: events[index + 1].delta }] };
  });
}

/**
 * Return whether a request proves that its page has shown the latest version of every stored turn.
 * @param {Transcript} transcript
 * @param {ResolvedRequest} request
 */
function hasShownAllTurns({ messages, latestId }, { sent, removedIds, lastResponseId }) {
  // An empty ID proves nothing: the page may still show a chat that was deleted.
  if (!removedIds || !latestId || lastResponseId !== latestId) return false;
  const sentById = indexById(sent);
  return messages.every(({ id, role }) => role !== "user" || sentById.has(id) || removedIds.has(id));
}

/**
 * Return the conversation of a page that has shown every turn. An answer that it has missed stays with its question.
 * @param {Transcript} transcript
 * @param {ResolvedRequest} request
 * @param {string} [askedId] The question that gets a new answer.
 */
function followPage(transcript, { sent, removedIds }, askedId) {
  const shown = resolveMessages(transcript, sent);
  /** Each message of the page, followed by the messages that the page has missed after it. */
  const groups = new Map(shown.map((message) => [message.id, [message]]));
  /** @type {Message[]} */
  const leading = [];
  let group = leading;
  let keepsAnswers = true;
  for (const message of transcript.messages) {
    const { id, role } = message;
    if (role === "user") keepsAnswers = groups.has(id) && id !== askedId;
    group = groups.get(id) ?? group;
    if (keepsAnswers && !groups.has(id) && !removedIds?.has(id)) group.push(message);
  }
  return [leading, ...groups.values()].flat();
}

/**
 * Return the messages that a page has sent. Only the content of questions comes from the page.
 * @param {Transcript} transcript
 * @param {Message[]} sent
 */
function resolveMessages(transcript, sent) {
  const { versions, overrides } = transcript;
  return sent.flatMap((message) => {
    const override = overrides.get(message.id);
    if (override && !override.replacement) return [];
    if (message.role !== "user") return versions.get(message.id) ?? [];
    const newest = versions.get(message.id);
    const question = resolveQuestion(message, newest ? [newest, ...transcript.findRemoved(message.id)] : []);
    const isWithdrawn = override?.withdrawnParts.some(createMatcher(question.parts));
    // These values are already JSON. Copying all questions of a large chat could block the event loop for seconds.
    const version = pickStoredFields(isWithdrawn && override?.replacement ? override.replacement : question);
    return newest && isSame(pickStoredFields(newest), version) ? newest : version;
  });
}

/**
 * Return the conversation after a question without proof. New questions are appended. A page without `chatConnection`
 * can also edit or regenerate a stored question, unless it is known to be stale.
 * @param {Transcript} transcript
 * @param {ResolvedRequest} request
 */
function applyQuestion(transcript, { sent, removedIds, lastResponseId = transcript.latestId }) {
  const { messages: stored, versions, starts, latestId } = transcript;
  const mayEdit = !removedIds && lastResponseId === latestId;
  const last = sent[sent.length - 1];
  let kept = stored;
  // Unknown questions before the page's last answer were refused, or belong to a chat that no longer exists.
  const questions = sent.slice(sent.map(({ role }) => role === "user").lastIndexOf(false) + 1);
  let added = questions.filter(({ id }) => !versions.has(id));
  if (versions.has(last.id)) {
    const index = stored.findIndex(({ id, role }) => id === last.id && role === "user");
    if (!mayEdit || index < 0) throw new RequestError(CONFLICT_TEXT, 409);
    kept = stored.slice(0, index);
    added = [last];
  }
  const seen = starts.get(lastResponseId)?.messages ?? [];
  if (hasChanged(kept, seen, resolveMessages(transcript, sent), removedIds)) {
    throw new RequestError(mayEdit ? UNPROVEN_TEXT : CONFLICT_TEXT, 409);
  }
  return [...kept, ...resolveMessages(transcript, added)];
}

/**
 * Return whether a page has removed or edited one of the `kept` messages.
 * @param {Message[]} kept
 * @param {Message[]} seen The conversation at the start of the latest response that the page has seen.
 * @param {Message[]} sent
 * @param {Set<string> | undefined} removedIds Without them, each absent question of `seen` counts as removed.
 */
function hasChanged(kept, seen, sent, removedIds) {
  const sentById = indexById(sent);
  const seenQuestions = indexById(seen.filter(({ role }) => role === "user"));
  return kept.some(({ id, parts }) => {
    const sentParts = sentById.get(id)?.parts;
    if (!sentParts) return (removedIds ?? seenQuestions).has(id);
    return seenQuestions.has(id) && !isSame(sentParts, parts) && !isSame(sentParts, seenQuestions.get(id)?.parts);
  });
}

/**
 * Reject a continuation that moves a message into or out of the last turn. A response stores results only in that
 * turn, so an approved call elsewhere would run again. A call from another branch may have run already.
 * @param {Message[]} stored
 * @param {Message[]} messages
 */
function requireSameLastTurn(stored, messages) {
  const answers = indexById(stored.slice(findAnswerStart(stored)));
  const start = findAnswerStart(messages);
  const hasLeft = messages.slice(0, start).some(({ id }) => answers.has(id));
  const hasEntered = messages.slice(start).some(({ id }) => !answers.has(id));
  if (hasLeft || hasEntered) {
    throw new RequestError("tool results and approvals can continue only the answer to the last question", 409);
  }
}

/**
 * Return the new tool results of a request that continues the latest response.
 * @param {Transcript} transcript
 * @param {Message[]} messages
 * @param {ResolvedRequest} request
 * @param {string[]} clientTools
 */
function acceptResults({ pendingCalls, interrupts }, messages, { sent, resume }, clientTools) {
  const unanswered = findUnansweredCalls(messages);
  /** @param {string} callId */
  const isPending = (callId) => pendingCalls.has(callId) && unanswered.has(callId);
  /** @param {string} callId */
  const isClientCall = (callId) => isPending(callId) && clientTools.includes(unanswered.get(callId).name);
  const lastResults = new Map(findParts(sent, "tool-result").map((part) => [part.toolCallId, part]));
  const sentResults = [...lastResults.values()].filter(({ toolCallId }) => isPending(toolCallId));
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
    // TanStack AI makes the payload of a denial the tool's result, including the fields that its schema lacks.
    const hasDenialPayload = metadata?.kind === "approval" && payload?.approved === false && payload.payload != null;
    if (metadata?.kind === "client_tool" || hasDenialPayload) answered.push({ toolCallId, name: metadata.toolName });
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
  let end = 0;
  while (end < stored.length && stored[end] === messages[end]) end++;
  while (end > 0 && isActivity(stored[end - 1])) end--;
  const keep = stored.slice(0, end).filter((message) => !isActivity(message)).length;
  const add = messages.slice(end).map((message) => (versions.get(message.id) === message ? message.id : message));
  return customEvent(MESSAGES_REPLACED, { keep, add, ...fields });
}

/**
 * Return an error for each unanswered call, because providers reject a prompt in which a call has no result.
 * @param {Message[]} messages
 * @param {Map<string, unknown>} pendingCalls The calls that can still get a result.
 */
function encodeInterruptions(messages, pendingCalls) {
  const callIds = [...findUnansweredCalls(messages).keys()].filter((id) => !pendingCalls.has(id));
  return callIds.map(encodeInterruption);
}

/** @param {string} toolCallId */
function encodeInterruption(toolCallId) {
  return encodeResult({ toolCallId, state: "error", error: UNANSWERED_CALL_ERROR });
}

/**
 * Return the IDs of the unanswered calls that a change puts before another call with the same ID. A result belongs to
 * the last call with its ID, so these calls must end before the change.
 * @param {Message[]} stored
 * @param {Message[]} messages
 */
function findShadowedCallIds(stored, messages) {
  const unanswered = findUnansweredCalls(stored);
  const calls = findParts(messages, "tool-call");
  const lastCalls = indexById(calls);
  return calls
    .filter((call) => unanswered.get(call.id) === call && lastCalls.get(call.id) !== call)
    .map(({ id }) => id);
}

/**
 * @param {Record<string, any>} part
 * @returns {Event}
 */
function encodeResult({ toolCallId, state, error, content, metadata }) {
  const event = { type: "TOOL_CALL_RESULT", messageId: `${toolCallId}-result`, toolCallId, role: "tool" };
  if (state === "error") return { ...event, state: "output-error", content: JSON.stringify({ error }) };
  return limitResultDepth({ ...event, ...toAllowedResult({ content, metadata }) });
}

/**
 * Return the stored version of a message if it is equal, and otherwise a copy with only the fields that are stored.
 * @param {Message} message
 * @param {Map<string, Message>} versions
 * @returns {Message}
 */
function toVersion(message, versions) {
  const copy = copyJson(pickStoredFields(message));
  const stored = versions.get(message.id);
  return stored && isSame(copyJson(stored), copy) ? stored : copy;
}

/** @param {Message} message */
function pickStoredFields({ id, role, parts, name, metadata }) {
  /** @type {Message} */
  const message = { id, role, parts };
  if (name !== undefined && name !== null) message.name = name;
  if (metadata !== undefined && metadata !== null) message.metadata = metadata;
  return message;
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

/** @param {unknown} value */
function isText(value) {
  return typeof value === "string";
}
