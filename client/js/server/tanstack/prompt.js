// The prompt of a TanStack AI chat. An interrupted step contributes only what any provider accepts.
// This module must not import `@tanstack/ai`, because `protectChatRun` uses it.
import { replaceLoneSurrogates } from "../chats/json.js";
import { addMissingReplies, NO_REPLY_TEXT } from "../chats/turns.js";

/** @import { Message, Part } from "./transcript.js" */

export const UNANSWERED_CALL_ERROR = "The tool call was interrupted.";

/**
 * Return a copy of the messages for the model.
 * @param {Message[]} messages
 */
export function toPrompt(messages) {
  const prompt = replaceLoneSurrogates(messages);
  const questionIndex = prompt.map(({ role }) => role).lastIndexOf("user");
  for (const [index, message] of prompt.entries()) {
    if (message.role !== "assistant") continue;
    const isInterrupted = ["aborted", "error"].includes(message.metadata?.tanstack?.stopReason);
    if (isInterrupted) omitUnfinishedState(message);
    if (isInterrupted || index < questionIndex) endCalls(message);
    for (const part of message.parts) {
      // Providers reject incomplete arguments.
      if (part.type === "tool-call" && part.state === "error" && part.input === undefined) part.arguments = "{}";
    }
  }
  return addMissingReplies(prompt, "content");
}

/**
 * Return the messages of a `MESSAGES_SNAPSHOT` without the replies that `toPrompt` has added.
 * @param {Record<string, any>[]} snapshot AG-UI messages. `chat()` repeats its prompt in them before an interrupt.
 * @param {Message[]} messages The messages from which the prompt was built.
 */
export function removePlaceholders(snapshot, messages) {
  const storedById = new Map(messages.map((message) => [message.id, message]));
  const promptIds = new Set(toPrompt(messages).map(({ id }) => id));
  return snapshot.flatMap((message) => {
    if (message.content !== NO_REPLY_TEXT || message.role !== "assistant") return [message];
    const stored = storedById.get(message.id);
    if (!stored) return promptIds.has(message.id) ? [] : [message];
    const isModelText = stored.parts.some(({ content }) => content === NO_REPLY_TEXT);
    return [isModelText ? message : { ...message, content: undefined }];
  });
}

/**
 * Remove the provider's state from the unfinished step of an interrupted message. That step follows the last successful
 * result of an application's tool, because such a tool runs only after its model call has finished.
 * @param {Message} message
 */
function omitUnfinishedState(message) {
  const { parts, metadata } = message;
  const hostedIds = new Set(parts.filter(isHostedCall).map(({ id }) => id));
  /** @param {Part} part */
  const endsStep = (part) =>
    part.type === "tool-result" && part.state === "complete" && !hostedIds.has(part.toolCallId);
  const finishedCount = parts.map(endsStep).lastIndexOf(true) + 1;
  message.parts = parts.slice(0, finishedCount);
  for (const part of parts.slice(finishedCount)) {
    if (part.type === "thinking" || (isHostedCall(part) && part.output === undefined)) continue;
    if (part.type === "text" || part.type === "tool-call") delete part.metadata;
    message.parts.push(part);
  }
  // With `stopReason`, TanStack AI would omit the whole message.
  for (const name of ["stopReason", "responseId", "responseItems"]) delete metadata.tanstack[name];
}

/**
 * End the application's unanswered calls with an error, and omit the provider's calls that wait for an approval.
 * @param {Message} message
 */
function endCalls(message) {
  const answeredIds = new Set(message.parts.map((part) => part.type === "tool-result" && part.toolCallId));
  /** @param {Part} part */
  const isUnanswered = (part) => part.type === "tool-call" && part.output === undefined && !answeredIds.has(part.id);
  message.parts = message.parts.filter((part) => !(isUnanswered(part) && part.metadata?.approvalId));
  for (const call of message.parts.filter((part) => isUnanswered(part) && !isHostedCall(part))) {
    call.state = "error";
    call.output = { error: UNANSWERED_CALL_ERROR };
    const content = JSON.stringify(call.output);
    message.parts.push({ type: "tool-result", toolCallId: call.id, state: "error", content, ...call.output });
  }
}

/**
 * Return whether a part is a tool call that the provider executes. pydantic-ai marks one only in its ID.
 * @param {Part} part
 */
export function isHostedCall(part) {
  if (part.type !== "tool-call") return false;
  return Boolean(part.metadata?.providerExecuted) || String(part.id).startsWith("pyd_ai_builtin|");
}
