// The decision whether the backend may start or continue the answer to a question, without I/O.
//
// The decision depends only on the stored chat, and the commit repeats it. Concurrent and repeated calls therefore agree.

/** @import { Completion } from "../ai-sdk.js" */
/** @import { Transcript } from "./transcript.js" */

/** @typedef {Completion["status"] | "streaming"} AnswerStatus */

/** The bound on an answer's attempts for `completeAnswer`. It is small, because each attempt calls the model. */
export const MAX_DIRECT_ATTEMPTS = 3;

/**
 * Return the state of a question's answer. It is `startable` if the backend may start or continue it.
 * @param {Transcript} transcript
 * @param {string} questionId
 * @param {string} user
 * @param {number} maxAttempts
 * @returns {AnswerStatus | "startable"}
 */
export function findAnswerState(transcript, questionId, user, maxAttempts) {
  const question = transcript.find(questionId);
  if (question?.role !== "user") return "missing";
  const { messages, lastAnswer: answer } = transcript;
  const index = messages.findIndex(({ id }) => id === questionId);
  if (index < 0) return "removed";
  if (messages.slice(index + 1).some((later) => later !== answer)) return "superseded";
  if (!transcript.belongsTo(answer ?? question, user)) return "foreign";
  if (!answer) return transcript.hasHadSuccessor(question) ? "removed" : "startable";
  const status = answer.metadata.responseStatus;
  if (status === "failed") return transcript.countAttempts(answer) < maxAttempts ? "startable" : "exhausted";
  return status;
}

/**
 * Return the conversation with its last answer marked as stopped, if that has failed in this response.
 * @param {Transcript} transcript
 * @param {string} responseId
 */
export function stopFailedAnswer({ messages, lastAnswer: answer }, responseId) {
  if (answer?.metadata.responseId !== responseId || answer.metadata.responseStatus !== "failed") return messages;
  return [...messages.slice(0, -1), { ...answer, metadata: { ...answer.metadata, responseStatus: "stopped" } }];
}
