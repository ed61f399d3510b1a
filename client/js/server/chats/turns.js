// The alternation of roles in a prompt, for the messages of both frontends.
//
// The chat templates of Gemma 3 and Mistral require an assistant's message without tool calls between any two
// questions. Joining the questions would lose their IDs and authors, and would not help after a tool's result.

/** @typedef {Record<string, any>} Part */
/** @typedef {{id?: string, role: string, parts: Part[]}} Message */

const NO_REPLY_TEXT = "(No reply.)";
const ANNOTATION_TYPE = /^(step-start|reasoning|thinking|custom|data-|source-|ui-resource)/;
const TOOL_TYPE = /^(tool-|dynamic-tool)/;

/**
 * Return the messages with a placeholder wherever a question follows another question or a tool call.
 * @template {Message} T
 * @param {T[]} messages The prompt, which is not modified.
 * @param {"text" | "content"} textField The field of a text part that has the text in this frontend.
 * @returns {T[]}
 */
export function addMissingReplies(messages, textField) {
  /** @param {Part} part */
  const isContent = (part) => (part.type === "text" ? Boolean(part[textField]) : !ANNOTATION_TYPE.test(part.type));
  /** @type {Message[]} */
  const prompt = [];
  let needsReply = false;
  for (const message of messages) {
    // `protectChatRun` also accepts a question that has `content` instead of parts.
    const lastContent = message.parts?.filter(isContent).at(-1);
    if (lastContent && message.role === "user") {
      if (needsReply) {
        const previous = /** @type {Message} */ (prompt.pop());
        prompt.push(...addReply(previous, { type: "text", [textField]: NO_REPLY_TEXT }));
      }
      needsReply = true;
    } else if (lastContent && message.role === "assistant") {
      needsReply = isTool(lastContent);
    }
    prompt.push(message);
  }
  return /** @type {T[]} */ (prompt);
}

/**
 * Return the messages that replace the last one before a question.
 * @param {Message} message
 * @param {Part} reply
 */
function addReply(message, reply) {
  if (message.role === "assistant") {
    const parts = [...message.parts];
    while (parts.at(-1)?.type === "step-start") parts.pop();
    const stepStart = parts.map(({ type }) => type).lastIndexOf("step-start") + 1;
    // Frameworks convert a step without content to an assistant's message, so a second one would not alternate.
    if (!parts.slice(stepStart).some(isTool)) return [{ ...message, parts: [...parts, reply] }];
  }
  return [message, { id: `${message.id}-no-reply`, role: "assistant", metadata: {}, parts: [reply] }];
}

/** @param {Part} part */
function isTool(part) {
  return TOOL_TYPE.test(part.type);
}
