// The decision whether the backend may start or continue the answer to a question, without I/O.
//
// The decision depends only on the stored chat, and the commit repeats it. Concurrent and repeated calls therefore agree.

/** @import { Completion } from "../ai-sdk.js" */
/** @import { Message } from "./messages.js" */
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
  const { messages, lastAnswer: answer, restoration } = transcript;
  const index = messages.findIndex(({ id }) => id === questionId);
  if (index < 0) return "removed";
  if (restoration?.questionId === questionId) {
    // The backend that has undone the regeneration cannot know of a job in the application's own queue.
    const state = findStateOf(transcript, restoration.answer, user, maxAttempts);
    return state === "stopped" ? "removed" : state;
  }
  if (messages.slice(index + 1).some((later) => later !== answer)) return "superseded";
  if (answer) return findStateOf(transcript, answer, user, maxAttempts);
  if (!transcript.belongsTo(question, user)) return "foreign";
  return transcript.hasHadSuccessor(question) ? "removed" : "startable";
}

/**
 * @param {Transcript} transcript
 * @param {Message} answer
 * @param {string} user
 * @param {number} maxAttempts
 * @returns {AnswerStatus | "startable"}
 */
function findStateOf(transcript, answer, user, maxAttempts) {
  if (!transcript.belongsTo(answer, user)) return "foreign";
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
