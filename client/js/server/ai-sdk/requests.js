// The effect of a page's request, or of an update by the backend, on the stored messages, without I/O.
//
// A request describes the conversation that the page shows, which becomes the stored one. It may be stale or forged, so
// it supplies only the order of the messages, the user's messages, and the answers to pending tool calls. It may
// remove the messages in its `removedIds` if its `lastResponseId` proves that the page has shown the whole chat. Without
// that proof, it may remove only the message that it edits or regenerates, and the later ones.
import { RequestError } from "../chats/errors.js";
import { FileUrlValidator } from "../chats/file-urls.js";
import { DENIAL_PREFIX, pickAllowed, pickMetadata, requireCapacity, validateChatValueCount } from "../chats/input.js";
import {
  copyJson,
  createMatcher,
  exceedsDepth,
  isObject,
  isSame,
  MAX_DEPTH,
  replaceLoneSurrogates,
  validateMessages,
} from "../chats/json.js";
import { ForeignAnswerError } from "../chats/members.js";
import { resolveReferences, validateChange } from "../chats/references.js";
import { hasOutput } from "../chats/regeneration.js";
import { createId } from "../chats/store.js";
import { addMissingReplies } from "../chats/turns.js";
import {
  addContinuationRequests,
  INTERRUPTED_TOOL_TEXT,
  isPendingTool,
  isTool,
  repairMessages,
} from "./interruptions.js";
import { TERMINAL_STATUSES, toolNameOf } from "./messages.js";

/** @import { Change } from "../chats/references.js" */
/** @import { Message, Part } from "./messages.js" */
/** @import { Transcript } from "./transcript.js" */

/**
 * @typedef {{message?: Message, trigger?: string, messageId?: string | null, answerId?: string | null,
 *   lastResponseId?: string | null}} RequestFields
 * @typedef {RequestFields & {messages: Message[]}} ChatRequest A request whose references have been resolved.
 */

/** pydantic-ai reads the state of its agent from these parts. */
const RESERVED_PART_TYPES = [
  "data-capability-load-delta",
  "data-compaction",
  "data-enqueued-messages",
  "data-model-settings-delta",
  "data-tool-availability-delta",
];
export const STALE_TEXT = "The chat was changed in another tab. Reload the page and try again.";
const UNSHOWN_TEXT =
  "The chat has messages that this page does not show. Reload the page and try again. " +
  "To remove messages or switch branches, the page must use createChat.";
const REVOKED_TEXT = "A message on this page has been removed or replaced. Reload the page and try again.";

/**
 * Return a request of the AI SDK, with a lone `message` as its `messages`.
 * @param {Record<string, any>} body
 * @returns {RequestFields & Change<Message>}
 * @throws {RequestError} The request is invalid.
 */
export function parseRequest(body) {
  /** @type {any} */
  const request = "message" in body ? { messages: [body.message], ...body } : body;
  validateChange(request, isMessage);
  for (const name of ["messageId", "answerId", "lastResponseId"]) {
    if (typeof (request[name] ?? "") !== "string") throw new RequestError(`"${name}" must be a string`);
  }
  return request;
}

/** @param {any} value */
function isMessage(value) {
  if (typeof value?.id !== "string" || !["user", "assistant", "system"].includes(value.role)) return false;
  return Array.isArray(value.parts) && value.parts.every((/** @type {any} */ part) => isPart(part, value.role));
}

/**
 * @param {any} part
 * @param {string} role
 */
function isPart(part, role) {
  if (typeof part?.type !== "string") return false;
  if (role === "assistant" || part.type.startsWith("data-")) return true;
  if (part.type === "text") return typeof part.text === "string";
  return part.type === "file" && typeof part.url === "string" && typeof part.mediaType === "string";
}

/**
 * Return the messages after a request. The last one is the assistant message that the response extends.
 * @param {Transcript} transcript
 * @param {RequestFields & Change<Message>} change
 * @param {string} responseId The ID of the new response.
 * @param {string[]} clientTools The names of the tools whose results the page may supply.
 * @param {string} user The user who has sent the request.
 * @param {string[]} [fileOrigins] The origins of the file URLs that the page may supply.
 * @returns {Message[]}
 * @throws {RequestError} The request is based on an outdated copy of the chat, or supplies what only the backend may.
 */
export function applyRequest(transcript, change, responseId, clientTools, user, fileOrigins = []) {
  const hasProof = typeof change.lastResponseId === "string";
  if (hasProof) requireCurrent(change.lastResponseId === transcript.newestId);
  const shown = resolveReferences(change, transcript.messages);
  if (!shown) throw new RequestError(STALE_TEXT, 409);
  const earlier = shown.slice(0, -1).filter((message) => !isUndoneAnswer(transcript, message));
  const request = { ...change, messages: [...earlier, ...shown.slice(-1)] };
  const files = new FileUrlValidator(fileOrigins, transcript.allVersions);
  let messages = request.messages.flatMap((sent) => resolve(transcript, sent, clientTools, files) ?? []);
  if (hasOnlyLastMessage(request)) messages = [...findMessagesBefore(transcript, request.messages[0].id), ...messages];
  const isRegeneration = request.trigger === "regenerate-message";
  if (!isRegeneration) requireLastMessageAsTarget(request);
  /** @type {Message} */
  let answer = { id: chooseAnswerId(transcript, request), role: "assistant", parts: [] };
  if (request.messages.at(-1)?.role === "assistant" && !isRegeneration) {
    validateContinuation(transcript, request, clientTools);
    answer = /** @type {Message} */ (messages.pop());
    answer = endUsedApprovals(transcript, answer, clientTools);
    if (!hasProof) {
      requireCurrent(transcript.messages.at(-1)?.id === answer.id);
      messages = transcript.messages.slice(0, -1);
    }
    authorizeContinuation(transcript, answer, user);
  } else if (!hasProof) {
    const kept = transcript.messages.slice(0, findFirstReplaced(transcript, request));
    messages = withMissedAnswers(messages, kept);
    requireKept(messages, kept);
  }
  if (hasProof) requireListedRemovals(transcript.messages, [...messages, answer], change.removedIds);
  requireCapacity(messages, transcript.allVersions);
  validateChatValueCount(transcript.countValuesWith([...messages, answer]));
  return [...messages, startStreaming(answer, responseId)];
}

/**
 * @param {Message} answer
 * @param {string} responseId
 * @returns {Message}
 */
function startStreaming(answer, responseId) {
  return { ...answer, metadata: { ...answer.metadata, responseId, responseStatus: "streaming" } };
}

/**
 * Return whether the backend has removed an answer without output. A plain page keeps sending it.
 * @param {Transcript} transcript
 * @param {Message} sent
 */
function isUndoneAnswer(transcript, sent) {
  const stored = transcript.find(sent.id);
  return stored?.role === "assistant" && transcript.isRevoked(sent) && !hasOutput([stored], "text");
}

/**
 * Return copies of the user messages in a conversation that the chat has never stored. A transcript forgets no version,
 * so a commit that is retried after a concurrent change has no further such messages.
 * @param {Transcript} transcript
 * @param {Message[]} conversation
 */
export function findNewMessages(transcript, conversation) {
  return copyJson(conversation.filter((message) => message.role === "user" && !transcript.hasStored(message)));
}

/**
 * Return whether a request omits the earlier messages, as Vercel's guides do with `prepareSendMessagesRequest`. A page
 * that has cleared its chat also sends one message, but the default request always has a `trigger`.
 * @param {ChatRequest} request
 */
function hasOnlyLastMessage(request) {
  return request.messages.length === 1 && (!("trigger" in request) || isSame(request.message, request.messages[0]));
}

/**
 * Return the conversation before a message, or all of it if the message is new.
 * @param {Transcript} transcript
 * @param {string} id
 */
function findMessagesBefore(transcript, id) {
  const { messages } = transcript;
  if (!transcript.find(id)) return messages;
  const index = messages.findIndex((message) => message.id === id);
  requireCurrent(index >= 0);
  return messages.slice(0, index);
}

/**
 * Return the message to store for a page's message, or undefined if the page has made it up, such as a greeting.
 * @param {Transcript} transcript
 * @param {Message} sent
 * @param {string[]} clientTools
 * @param {FileUrlValidator} files
 */
function resolve(transcript, sent, clientTools, files) {
  const stored = transcript.find(sent.id);
  const question = sent.role === "user" ? resolveQuestion(transcript, sent) : undefined;
  if (transcript.isRevoked(question ?? sent)) throw new RequestError(REVOKED_TEXT, 409);
  if (stored && stored.role !== sent.role) {
    throw new RequestError(`the role of message "${sent.id}" must be "${stored.role}"`);
  }
  if (question) {
    files.validateQuestion(question);
    return question;
  }
  // The chat has been deleted or has expired.
  if (!stored && responseIdOf(sent) !== undefined) throw new RequestError(REVOKED_TEXT, 409);
  if (!stored || responseIdOf(sent) !== responseIdOf(stored)) return stored;
  const answers = indexCalls(sent);
  const parts = stored.parts.map((part) =>
    isPendingTool(part) ? withAnswer(part, answers.get(part.toolCallId) ?? {}, clientTools, files) : part,
  );
  return { ...stored, parts };
}

/**
 * Return the message to store for a page's question. An echo of a stored version keeps all fields of that version.
 * @param {Transcript} transcript
 * @param {Message} sent
 */
function resolveQuestion(transcript, sent) {
  const question = toAllowedQuestion(sent);
  const isEcho = createMatcher(question);
  const stored = transcript.findVersions(sent.id).find((version) => isEcho(toAllowedQuestion(version)));
  if (stored) return stored;
  for (const part of question.parts) {
    if (RESERVED_PART_TYPES.includes(part.type)) throw new RequestError(`a page cannot supply a "${part.type}" part`);
  }
  return question;
}

/**
 * @param {Message} message
 * @returns {Message}
 */
function toAllowedQuestion(message) {
  return { id: message.id, role: message.role, parts: message.parts.map(toAllowedPart), ...pickMetadata(message) };
}

/** @param {Part} part */
function toAllowedPart(part) {
  if (part.type === "text") return pickAllowed(part, ["type", "text"]);
  if (part.type === "file") return pickAllowed(part, ["type", "mediaType", "filename", "url"]);
  return pickAllowed(part, ["type", "id"], ["data"]);
}

/**
 * End each call of a backend tool that an earlier response may have executed without storing its result.
 * @param {Transcript} transcript
 * @param {Message} answer The stored message, with the page's answers.
 * @param {string[]} clientTools
 */
function endUsedApprovals(transcript, answer, clientTools) {
  const stored = /** @type {Message} */ (transcript.find(answer.id));
  const parts = answer.parts.map((part, index) => {
    const isBackendCall = isTool(part) && !part.providerExecuted && !clientTools.includes(toolNameOf(part));
    if (!isBackendCall || !transcript.hasUsedApproval(stored, stored.parts[index])) return part;
    return { ...part, state: "output-error", errorText: INTERRUPTED_TOOL_TEXT };
  });
  return { ...answer, parts };
}

/**
 * Return the tool calls of a message by their IDs. If a model reuses an ID, the last call has it.
 * @param {Message} message
 */
function indexCalls({ parts }) {
  return new Map(parts.filter(isTool).map((part) => [part.toolCallId, part]));
}

/**
 * Return a stored call with the approval and the result that it waits for, as far as the page has and may supply them.
 * @param {Part} call
 * @param {Part} answer
 * @param {string[]} clientTools
 * @param {FileUrlValidator} files
 */
function withAnswer(call, answer, clientTools, files) {
  const part = copyJson(call);
  if (part.state === "approval-requested" && answer.approval?.approved !== undefined) {
    part.state = "approval-responded";
    part.approval.approved = answer.approval.approved === true;
    if (typeof answer.approval.reason === "string") part.approval.reason = answer.approval.reason;
  }
  if (!clientTools.includes(toolNameOf(part)) || part.providerExecuted) return part;
  if (part.approval && !part.approval.approved) return part;
  const { state, output = null, errorText } = answer;
  if (state === "output-available") {
    files.validateOutput(output);
    return { ...part, state, output };
  }
  if (state === "output-error") return { ...part, state, errorText: typeof errorText === "string" ? errorText : "" };
  return part;
}

/**
 * Return the index of the stored message that a request edits or regenerates, or the number of messages if it has none.
 * @param {Transcript} transcript
 * @param {ChatRequest} request
 */
function findFirstReplaced(transcript, request) {
  const stored = transcript.messages;
  const namedIndex = stored.findIndex(({ id }) => id === request.messageId);
  if (namedIndex >= 0) return namedIndex;
  const last = request.messages[request.messages.length - 1];
  const lastIndex = stored.findIndex(({ id }) => id === last.id);
  if (lastIndex < 0) return stored.length;
  if (last.role === "user" && !transcript.hasStored(resolveQuestion(transcript, last))) return lastIndex;
  // `regenerate()` names no message, and means the last answer.
  const precedesLastAnswer = lastIndex === stored.length - 2 && stored[lastIndex + 1].role === "assistant";
  return precedesLastAnswer && !request.messageId ? lastIndex + 1 : stored.length;
}

/**
 * Add the stored answer to each question that a page shows without one, for example after a network error.
 * @param {Message[]} messages
 * @param {Message[]} stored
 */
function withMissedAnswers(messages, stored) {
  const sentIds = new Set(messages.map(({ id }) => id));
  const successors = new Map(stored.map(({ id }, index) => [id, stored[index + 1]]));
  return messages.flatMap((message, index) => {
    const successor = successors.get(message.id);
    const isUnanswered = message.role === "user" && messages[index + 1]?.role === "user";
    const isMissed = successor?.role === "assistant" && !sentIds.has(successor.id);
    return isUnanswered && isMissed ? [message, successor] : [message];
  });
}

/**
 * Reject a request that would remove, replace or reorder any of the messages in `kept`.
 * @param {Message[]} messages
 * @param {Message[]} kept
 */
function requireKept(messages, kept) {
  const keptIds = new Set(kept.map(({ id }) => id));
  const copies = messages.filter(({ id }) => keptIds.has(id));
  for (const [index, message] of kept.entries()) {
    const copy = copies[index];
    const isKept = message.role === "user" ? isSame(message, copy) : message.id === copy?.id;
    if (!isKept) throw new RequestError(UNSHOWN_TEXT, 409);
  }
}

/**
 * Reject a request that omits a stored message without listing it as removed.
 * @param {Message[]} stored
 * @param {Message[]} messages
 * @param {string[]} [removedIds]
 */
function requireListedRemovals(stored, messages, removedIds = []) {
  const listedIds = new Set([...messages.map(({ id }) => id), ...removedIds]);
  if (!stored.every(({ id }) => listedIds.has(id))) throw new RequestError(UNSHOWN_TEXT, 409);
}

/**
 * Reject a request that names an earlier answer, because the page would add the new response to that message. Version 7
 * of the AI SDK sends such a request if a later turn has followed an approval.
 * @param {ChatRequest} request
 */
function requireLastMessageAsTarget({ messages, messageId }) {
  if (messages.slice(0, -1).some(({ id, role }) => role === "assistant" && id === messageId)) {
    throw new RequestError("Only the newest message can be continued.", 409);
  }
}

/**
 * @param {Transcript} transcript
 * @param {ChatRequest} request
 * @param {string[]} clientTools
 */
function validateContinuation(transcript, request, clientTools) {
  const sent = request.messages[request.messages.length - 1];
  const stored = transcript.find(sent.id);
  if (!stored || responseIdOf(sent) !== responseIdOf(stored)) throw new RequestError(STALE_TEXT, 409);
  requireCurrent(stored.metadata.responseStatus !== "streaming");
  const answers = indexCalls(sent);
  for (const part of stored.parts.filter(isPendingTool)) {
    const hasResult = ["output-available", "output-error"].includes(answers.get(part.toolCallId)?.state);
    if (hasResult && !clientTools.includes(toolNameOf(part))) {
      const text = `a page cannot supply the result of the tool "${toolNameOf(part)}", which is not in clientTools`;
      throw new RequestError(text, 403);
    }
  }
}

/**
 * Reject the continuation of another member's answer, unless it follows a failure or decides an approval.
 * @param {Transcript} transcript
 * @param {Message} answer The stored message, with the page's answers.
 * @param {string} user
 */
function authorizeContinuation(transcript, answer, user) {
  const stored = /** @type {Message} */ (transcript.find(answer.id));
  if (transcript.belongsTo(stored, user) || stored.metadata.responseStatus === "failed") return;
  if (countPendingApprovals(answer) === countPendingApprovals(stored)) throw new ForeignAnswerError();
}

/** @param {Message} answer */
function countPendingApprovals({ parts }) {
  return parts.filter((part) => isTool(part) && part.state === "approval-requested").length;
}

/**
 * Return an unused ID. Frontends keep a replaced answer as a branch only if the new one has another ID.
 * @param {Transcript} transcript
 * @param {ChatRequest} request
 */
function chooseAnswerId(transcript, { answerId, messages }) {
  if (answerId && !transcript.find(answerId) && messages.every(({ id }) => id !== answerId)) return answerId;
  return createId();
}

/**
 * Return the conversation with a new question from the backend.
 * @param {Transcript} transcript
 * @param {Message} question
 * @throws {RequestError} The question is invalid, its ID is in use, or the chat is full.
 */
export function appendQuestion(transcript, question) {
  validateMessages([question], isMessage);
  if (transcript.find(question.id)) {
    throw new RequestError(`cannot add question "${question.id}": the chat has another message with this ID`);
  }
  const messages = [...transcript.messages, question];
  requireCapacity(messages, transcript.allVersions);
  validateChatValueCount(transcript.countValuesWith(messages));
  return messages;
}

/**
 * Return the messages with which the backend starts or continues a question's `startable` answer.
 * @param {Transcript} transcript
 * @param {string} questionId
 * @param {string} responseId
 * @param {string} user
 */
export function applyAttempt(transcript, questionId, responseId, user) {
  const { restoration } = transcript;
  if (restoration?.questionId === questionId) {
    const [question] = transcript.findVersions(questionId);
    return [...findMessagesBefore(transcript, questionId), question, startStreaming(restoration.answer, responseId)];
  }
  // A page that shows the whole chat would send this request.
  const request = { messages: transcript.messages, lastResponseId: transcript.newestId, trigger: "submit-message" };
  return applyRequest(transcript, request, responseId, [], user);
}

/**
 * Return the messages to store for the result of the backend's update function.
 * @param {Transcript} transcript
 * @param {Message[]} updated
 * @param {string} updateId
 * @throws {RequestError} The result is not a list of messages that pages can load and send back.
 */
export function applyUpdate(transcript, updated, updateId) {
  if (!isSame(updated, [])) validateMessages(updated, isMessage);
  if (exceedsDepth({ updated }, MAX_DEPTH)) {
    throw new RequestError(`the messages must not be nested more than ${MAX_DEPTH} levels deep`);
  }
  return copyJson(updated).map((message) => {
    if (message.role !== "assistant" || isSame(message, transcript.find(message.id))) return message;
    validateAssistantMessage(message);
    // With a new response ID, a page's answer to the old version of a tool call does not apply to the new one.
    const metadata = { ...message.metadata, responseId: updateId };
    if (![...TERMINAL_STATUSES.values()].includes(metadata.responseStatus)) metadata.responseStatus = "finished";
    return { ...message, metadata };
  });
}

/** @param {Message} message */
function validateAssistantMessage({ id, metadata, parts }) {
  if (!isObject(metadata ?? {})) throw new RequestError(`the metadata of assistant message "${id}" must be an object`);
  const invalid = parts.find((part) => !isReplayable(part));
  if (invalid)
    throw new RequestError(`a "${invalid.type}" part of message "${id}" lacks a field that the AI SDK needs`);
}

/** @param {Part} part */
function isReplayable(part) {
  if (part.type === "text" || part.type === "reasoning") return typeof part.text === "string";
  if (!isTool(part)) return true;
  if (![part.toolCallId, part.state, toolNameOf(part)].every((value) => typeof value === "string")) return false;
  const needsApproval = "approval" in part || part.state.startsWith("approval-");
  return !needsApproval || typeof part.approval?.id === "string";
}

/**
 * Return the messages for the model.
 * @param {Message[]} conversation
 */
export function toPrompt(conversation) {
  const copies = replaceLoneSurrogates(conversation);
  for (const call of copies.flatMap(({ parts }) => parts.filter(isTool))) labelReason(call);
  return addMissingReplies(addContinuationRequests(repairMessages(copies)), "text");
}

/**
 * Keep a page's reason from passing for a result. The AI SDK makes it the whole result of a denied call.
 * @param {Part} call
 */
function labelReason({ approval }) {
  if (typeof approval?.reason !== "string") return;
  // The backend can still deny a call that the page has approved.
  if (approval.approved) delete approval.reason;
  else approval.reason = DENIAL_PREFIX + approval.reason;
}

/** @param {Message} message */
function responseIdOf(message) {
  return message.role === "assistant" ? (message.metadata?.responseId ?? undefined) : undefined;
}

/** @param {boolean} isCurrent */
function requireCurrent(isCurrent) {
  if (!isCurrent) throw new RequestError(STALE_TEXT, 409);
}
