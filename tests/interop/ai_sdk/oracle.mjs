// Judges each request by its effect on the store, by what its page has displayed, and by what its user has done.
// It ignores the fields with which a request proves anything to the backend.
import assert from "node:assert/strict";
import { textOf } from "./support.mjs";

export const isQuestion = (message) => message?.role === "user";
const contentOf = (question) => JSON.stringify([textOf(question), question.metadata]);
const callsOf = (message) => message.parts.filter((part) => part.toolCallId);
/** An edit makes a new version of a question, and a continuation makes a new version of an answer. */
export const versionOf = (message) =>
  `${message.id} ${isQuestion(message) ? contentOf(message) : message.metadata?.responseId}`;
const contains = (messages, message) =>
  messages.some(
    (other) => other.id === message.id && (!isQuestion(message) || contentOf(other) === contentOf(message)),
  );

/** What the user of one page has seen and done. */
export class Witness {
  /** The versions of all messages that the page has displayed, and of the answers that it has requested. */
  seen = new Set();
  /** The IDs of the messages that the user has taken off the page. */
  dismissedIds = new Set();
  /** The IDs of the answers that the page has requested. Its user can replace them before they arrive. */
  requestedIds = new Set();
  /** The IDs of the question and the answer that the user's last request edits or regenerates. */
  targetIds = [];
  /** Whether the user has sent, edited or regenerated a message. */
  hasAsked = false;
  /** The IDs of the approvals that the user has decided. */
  decidedIds = new Set();

  constructor(page) {
    this.isSynced = page.isSynced;
    page.onRender = (messages) => {
      for (const message of messages) this.seen.add(versionOf(message));
    };
  }

  recordChange(before, after) {
    for (const message of before) {
      if (!contains(after, message)) this.dismissedIds.add(message.id);
    }
  }

  /**
   * Check that the user has done something to start a response under their name.
   * @param {object | undefined} continued The answer that the page has sent, if the response continues one.
   * @param {boolean} wasOwn Whether the user has also started the previous response of that answer.
   */
  assertResponseIsIntended(continued, wasOwn) {
    if (!continued) {
      assert.ok(this.hasAsked, "an answer has started under the name of a user who has asked nothing");
    } else if (!wasOwn) {
      const decisions = callsOf(continued).filter(({ state }) => state === "approval-responded");
      const hasDecided = decisions.some(({ approval }) => this.decidedIds.has(approval.id));
      assert.ok(hasDecided, "an answer has continued under the name of a user who has decided nothing");
    }
  }

  /** Check the effect of a request that the backend has accepted. */
  assertRemovalsAreIntended(before, after) {
    const targetIndex = before.findIndex(({ id }) => this.targetIds.includes(id));
    for (const [index, message] of before.entries()) {
      if (contains(after, message)) continue;
      const label = `the request has removed the ${message.role} message "${textOf(message)}" at ${index}`;
      if (this.isSynced) {
        assert.ok(this.seen.has(versionOf(message)), `${label}, which its page has not shown`);
        assert.ok(
          this.dismissedIds.has(message.id) || this.requestedIds.has(message.id),
          `${label}, but its user has not`,
        );
      } else {
        assert.ok(targetIndex !== -1 && index >= targetIndex, `${label}, without an edit or a regeneration`);
      }
    }
    this.seen.add(versionOf(after.at(-1)));
    this.requestedIds.add(after.at(-1).id);
  }
}

/** Check that the model has received the stored conversation, and that this is the one that the page has sent. */
export function assertPrompt({ prompt, sent, after, isSynced }) {
  const isContinuation = sent.at(-1).id === after.at(-1).id;
  const answerId = after.at(-1).id;
  const summarize = (messages) => messages.map((message) => ({ id: message.id, text: textOf(message) }));
  // An answer without content is omitted from the prompt.
  const isEarlier = ({ id, text }) => id !== answerId && text !== "";
  const isStored = ({ text }) => text !== "(No reply.)";
  assert.deepEqual(prompt.filter(isEarlier).filter(isStored), summarize(after).filter(isEarlier));
  assert.ok(!prompt.some(({ text }) => text === "forged"));
  if (isContinuation && !isSynced) return;
  assert.deepEqual(after.filter(isQuestion).map(versionOf), sent.filter(isQuestion).map(versionOf));
  for (const message of sent.filter((message) => textOf(message) !== "forged")) {
    // The store can have more of an answer than the page.
    const text = prompt.find(({ id }) => id === message.id)?.text ?? "";
    assert.ok(text.startsWith(textOf(message)), `the prompt has "${text}" in place of "${textOf(message)}"`);
  }
}

/**
 * Check that a continuation has stored each tool result of its page.
 * A result belongs to the last call with its ID. `addToolOutput` also copies it to the earlier calls with that ID, which
 * must keep the results that they had in `previous`.
 */
export function assertToolResultsAreStored(sent, previous, stored) {
  const sentCalls = callsOf(sent);
  for (const [index, { type, state, output, toolCallId }] of sentCalls.entries()) {
    if (state !== "output-available") continue;
    const isLastWithId = index === sentCalls.findLastIndex((other) => other.toolCallId === toolCallId);
    const expected = isLastWithId ? output : callsOf(previous)[index].output;
    const call = callsOf(stored)[index];
    assert.deepEqual([call.type, call.output], [type, expected], `the result of call ${index} was not stored`);
  }
}

/**
 * Check that no text or tool call of an answer is lost or duplicated.
 * `questions` has the question of each of its responses. They differ if the question was changed between two responses.
 */
export function assertAnswers(answer, questions) {
  const question = questions.at(-1);
  const text = textOf(answer);
  const calls = callsOf(answer);
  const maxCalls = questions.some((asked) => asked.startsWith("repeated_tool")) ? 3 : 1;
  assert.ok(`Answer to ${question}`.startsWith(text) && calls.length <= maxCalls, JSON.stringify(answer));
  if (answer.metadata.responseStatus !== "finished") return;
  if (text || calls.length === 0) assert.equal(text, `Answer to ${question}`);
  else assert.match(question, /_tool/);
}
