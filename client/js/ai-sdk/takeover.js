// The continuation of another member's answer.
//
// A page only follows such an answer, until its user decides one of the answer's approvals. The page then has to complete
// that step, because the results of its client tools exist only in the other member's page.
import { getToolName, isToolUIPart } from "ai";
import { findCall, metadataOf } from "./conversation.js";

/** @import { UIMessage } from "ai" */

/** The user's decision on an approval, which lets the page continue one response. */
export class Takeover {
  /** @type {{responseId: string | undefined, approval: {id: string}} | undefined} */
  #decision;
  /** @type {Set<string>} The calls of that response that the page has started. */
  #startedCallIds = new Set();
  /** Whether the user has decided an approval since the last request for a new answer. */
  #hasNewDecision = false;

  /**
   * Record a decision before the page applies it. It starts a takeover only if the last message waits for it.
   * @param {UIMessage | undefined} last The last message of the page, apart from unsent questions.
   * @param {string} approvalId
   */
  recordDecision(last, approvalId) {
    this.#hasNewDecision = true;
    const decision = { responseId: metadataOf(last).responseId, approval: { id: approvalId } };
    if (findCall(last, decision)?.state !== "approval-requested") return;
    if (decision.responseId !== this.#decision?.responseId) this.#startedCallIds.clear();
    this.#decision = decision;
  }

  /** Record that the page has requested a new answer, instead of a continuation. */
  recordNewAnswerRequest() {
    this.#hasNewDecision = false;
  }

  /**
   * Return whether a message has a decision of this page that no response has followed.
   * @param {UIMessage | undefined} last
   */
  hasDecided(last) {
    if (!this.#decision || this.#decision.responseId !== metadataOf(last).responseId) return false;
    return findCall(last, this.#decision)?.approval?.approved !== undefined;
  }

  /**
   * Return whether a message has an unsent decision that is newer than the last request for a new answer.
   * @param {UIMessage | undefined} last
   */
  hasNewDecision(last) {
    return this.#hasNewDecision && this.hasDecided(last);
  }

  /**
   * Return the calls that are ready to run, as `onToolCall` takes them. Each call is returned only once.
   * @param {UIMessage | undefined} last
   */
  takeCalls(last) {
    const calls = [];
    for (const part of last?.parts.filter(isToolUIPart) ?? []) {
      const { state, toolCallId, input } = part;
      const isReady = state === "input-available" || (state === "approval-responded" && part.approval.approved);
      if (!isReady || part.providerExecuted || this.#startedCallIds.has(toolCallId)) continue;
      this.#startedCallIds.add(toolCallId);
      const toolName = getToolName(part);
      calls.push({ toolCallId, toolName, input, dynamic: part.type === "dynamic-tool" });
    }
    return calls;
  }
}
