// The alternation of roles in a prompt, for the messages of both frontends.
//
// The chat templates of Gemma 3 and Mistral require an assistant's message without tool calls between any two
// questions. Joining the questions would lose their IDs and authors, and would not help after a tool's result.

/** @typedef {Record<string, any>} Part */
/** @typedef {{id?: string, role: string, parts: Part[]}} Message */

export const NO_REPLY_TEXT = "(No reply.)";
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
  /** @type {Message[]} */
  const prompt = [];
  let needsReply = false;
  for (const message of messages) {
    // `protectChatRun` also accepts a question that has `content` instead of parts.
    const lastContent = message.parts?.filter((part) => isContent(part, textField)).at(-1);
    if (lastContent && message.role === "user") {
      if (needsReply) {
        const previous = /** @type {Message} */ (prompt.pop());
        prompt.push(...addReply(previous, { type: "text", [textField]: NO_REPLY_TEXT }));
      }
      needsReply = true;
    } else if (lastContent && message.role === "assistant") {
      needsReply = endsWithCall(message.parts, lastContent);
    }
    prompt.push(message);
  }
  return /** @type {T[]} */ (prompt);
}

/**
 * Return whether a part is neither empty text nor an annotation, such as reasoning or a source.
 * @param {Part} part
 * @param {"text" | "content"} textField
 */
export function isContent(part, textField) {
  return part.type === "text" ? Boolean(part[textField]) : !ANNOTATION_TYPE.test(part.type);
}

/**
 * Return whether an answer ends with a tool call or its result instead of a reply.
 * @param {Part[]} parts
 * @param {Part} lastContent
 */
function endsWithCall(parts, lastContent) {
  // Unlike the converters for Python, `convertToModelMessages` puts a step's results after all of its text.
  const earlier = parts.slice(0, parts.lastIndexOf(lastContent));
  const stepStart = findStepStart(earlier);
  if (stepStart > 0 && earlier.slice(stepStart).some((part) => isTool(part) && !isHosted(part))) return true;
  // A hosted call, such as one that generates an image, can be the whole reply. An empty step marks an interruption.
  if (isHosted(lastContent)) return parts.at(-1)?.type === "step-start";
  return isTool(lastContent);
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
    // Frameworks convert a step without content to an assistant's message, so a second one would not alternate.
    if (!parts.slice(findStepStart(parts)).some(isTool)) return [{ ...message, parts: [...parts, reply] }];
  }
  return [message, { id: `${message.id}-no-reply`, role: "assistant", metadata: {}, parts: [reply] }];
}

/**
 * Return the index after the last `step-start` part, or 0 if there is none.
 * @param {Part[]} parts
 */
function findStepStart(parts) {
  return parts.map(({ type }) => type).lastIndexOf("step-start") + 1;
}

/**
 * Return whether a part is a provider's tool call that adds no tool message to the prompt.
 * @param {Part} part
 */
function isHosted(part) {
  return Boolean(part.providerExecuted || (part.metadata?.providerExecuted && part.output === undefined));
}

/** @param {Part} part */
function isTool(part) {
  return TOOL_TYPE.test(part.type);
}
