// Drives two tabs through random actions, and compares them with each other, a fresh page and the stored messages.
// Also compares each prompt that the model receives with the page that has sent the request, and checks that no
// request removes what its page has not displayed. In some of the sequences, the tabs belong to two users.
// Usage: node sequences.mjs python|typescript FIRST_SEED:END_SEED CLUSTER_URL BACKEND_URL...
import assert from "node:assert/strict";
import { createHash, randomInt, randomUUID } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";
import { durableStreamConnection } from "@durable-streams/tanstack-ai-transport";
import { ChatClient } from "@tanstack/ai-client";
import { chatConnection } from "durable-streams-cluster/tanstack";
import { eventually } from "./eventually.mjs";

const [language, seeds, cluster, ...backends] = process.argv.slice(2);
/** Only the Python backend has ReadProxy, and serves the official transport. */
const IS_PYTHON = language === "python";
const STEP_COUNT = 8;
/** With many more, requests exceed their timeout on a busy machine. */
const CONCURRENCY = 4;
const MAX_FAILURES = 5;
/** The changes of an application that replaces or strips metadata. They remove no message. */
const METADATA_CHANGES = ["vote", "strip"];
const CHANGES = ["edit", "replace", "regenerate", "rewrite", "remove", "clear", "branch", "forge", ...METADATA_CHANGES];
/** The changes that identify a stored question. A page without `chatConnection` can make no others. */
const PLAIN_CHANGES = ["edit", "regenerate"];
/** The ways in which a reloaded page sends a question without waiting for its history. */
const EARLY_SENDS = ["before load", "during load", "after failed load", "during onResponse"];
const OTHER_ACTIONS = ["queue", "stop", "approve", "reload", "early", "early", "plain", "plain", "lag", "notice"];
const ACTIONS = [...Array(5).fill("send"), ...OTHER_ACTIONS, ...CHANGES];
const ANSWER_ERROR = /provider has failed|was interrupted/;
const UNSENT_ERROR = /Your message was not sent/;
const LEFT_CHAT_ERROR = /not sent, because you had left the chat/;
const BEHAVIORS = ["text", "text", "reasoning", "client_tool", "client_approval", "failure", "blank"];
/** The ways in which a request can fail. After "lost reply", the backend has stored the request. */
const FAULTS = ["network", "overload", "lost reply"];
/** The delays of requests and replies. A delayed read gets several changes at once. */
const LATENCIES_MS = [0, 0, 0, 0, 30, 100, 300];
const FORGED_TEXT = "forged";
const HANGING_BEHAVIORS = ["text-hangs", "reasoning-hangs", "client_tool-hangs", "blank-hangs"];
const AGENT_BEHAVIORS = ["server_tool", "server_approval", "server_approval"];
const IMAGE = { type: "image", source: { type: "url", value: "data:image/png;base64,AAAA" } };
const TOOL = { __toolSide: "client", description: "" };
const TOOLS = [
  { ...TOOL, name: "client_tool" },
  { ...TOOL, name: "client_approval", needsApproval: true },
];

const counts = {};
function count(name) {
  counts[name] = (counts[name] ?? 0) + 1;
}

/** Return the texts of the questions. Another tab's question has no parts between its first two events. */
const questionsOf = (messages) => messages.filter(({ role }) => role === "user").map(({ parts }) => parts[0]?.content);

/** Return a key for a tool call or its result. A model can reuse the ID of a call in another message. */
const toolPartKey = (message, part) => `${message.id} ${part.type} ${part.toolCallId ?? part.id}`;

/** Send a request over a network with uneven latency. */
async function fetchWithLatency(url, init) {
  const delay = () => sleep(LATENCIES_MS[randomInt(LATENCIES_MS.length)]);
  await delay();
  const response = await fetch(url, init);
  await delay();
  return response;
}

const isBackendApproval = (id) => !id.startsWith("local_approval_");
const isEmptyAnswer = ({ role, parts }) => role === "assistant" && parts.length === 0;
const isForged = ({ parts }) => parts[0]?.content === FORGED_TEXT;
const isToolPart = ({ type }) => type === "tool-call" || type === "tool-result";
const isOnlyThinking = ({ parts }) => parts.length > 0 && parts.every(({ type }) => type === "thinking");

/**
 * Remove the page's own clock, and the empty metadata that TanStack AI adds after a run but not after a snapshot.
 * Also remove votes, because a page keeps those that are not stored. `assertPrompt` checks them.
 */
function comparable(messages) {
  const isIgnored = (key, value) => key === "createdAt" || (["metadata", "tanstack"].includes(key) && isEmpty(value));
  const isEmpty = (metadata) => ["{}", '{"tanstack":{}}'].includes(JSON.stringify({ ...metadata, vote: undefined }));
  const copy = JSON.parse(JSON.stringify(messages, (key, value) => (isIgnored(key, value) ? undefined : value)));
  // A snapshot merges a message that has only reasoning into an assistant message that follows it.
  return copy.filter((message, index) => {
    const next = copy[index + 1];
    if (!isOnlyThinking(message) || next?.role !== "assistant") return true;
    next.parts.unshift(...message.parts);
    return false;
  });
}

/**
 * Replace the random ID that a page gives to an answer during its first reasoning. Each reasoning is unique, except the
 * empty one in which pydantic-ai records a denied approval.
 */
function withStoredId(message, prompt) {
  if (message.role !== "assistant" || !/^msg-\d+-/.test(message.id)) return message;
  const reasoning = message.parts[0]?.content;
  const stored = prompt.findLast(({ parts }) => parts[0]?.type === "thinking" && parts[0].content === reasoning);
  count("answer without a stored ID");
  return { ...message, id: stored?.id ?? message.id };
}

/** Return whether a snapshot has moved the reasoning of a page's message into a later message of the prompt. */
function isMerged(message, prompt) {
  if (!isOnlyThinking(message) || prompt.some(({ id }) => id === message.id)) return false;
  const storedParts = prompt.flatMap(({ parts }) => parts);
  return message.parts.every(({ content }) => storedParts.some((part) => part.content === content));
}

/** Remove the replies that a backend adds to a prompt to make its roles alternate. */
function withoutPlaceholders(prompt) {
  const stored = prompt.filter(({ id }) => !id.endsWith("-no-reply"));
  const isStored = ({ content }) => content !== "(No reply.)";
  return stored.map((message) => ({ ...message, parts: message.parts.filter(isStored) }));
}

/** Restore the reasoning that a prompt omits from an interrupted step, because the checks identify answers by it. */
async function withStoredReasoning(prompt, shown, chat) {
  const isThinking = ({ type }) => type === "thinking";
  const isInPrompt = (part) => JSON.stringify(prompt).includes(JSON.stringify(part.content));
  const shownReasoning = shown.flatMap(({ parts }) => parts.filter(isThinking));
  if (shownReasoning.every(isInPrompt) && prompt.every(({ parts }) => parts.length > 0)) return prompt;
  const stored = await chat.listEverStored();
  return prompt.map((message) => {
    if (message.parts.some(isThinking)) return message;
    const reasoning = stored.find(({ id }) => id === message.id)?.parts.filter(isThinking) ?? [];
    return { ...message, parts: [...reasoning, ...message.parts] };
  });
}

/** Omit the empty or forged answers that were never stored. A page has an empty one while its status changes. */
async function withoutLocalAnswers(shown, prompt, chat) {
  const candidates = shown.filter((message) => isEmptyAnswer(message) || isForged(message));
  const omitted = candidates.filter((message) => !prompt.some(({ id }) => id === message.id));
  if (omitted.length === 0) return shown;
  const stored = await chat.listEverStored();
  return shown.filter((message) => !omitted.includes(message) || stored.some(({ id }) => id === message.id));
}

/** Check a prompt against the messages that its page showed. Only a stale page may lack a question. */
function assertPrompt(prompt, shown, isCurrent, isSettled) {
  assert.ok(!JSON.stringify(prompt).includes(FORGED_TEXT), "the prompt has forged content");
  const outline = (messages) => messages.map(({ id, role, parts }) => (role === "user" ? { id, parts } : { id }));
  if (shown.at(-1).role === "user") assert.deepEqual(outline(prompt.slice(-1)), outline(shown.slice(-1)));
  if (!isCurrent) return;
  shown = shown.map((message) => withStoredId(message, prompt));
  shown = shown.filter((message) => !isMerged(message, prompt));
  // A busy page can have missed an answer, and any page shows a message that has only reasoning as part of the next one.
  const mayBeMissed = (message) => message.role !== "user" && (!isSettled || isOnlyThinking(message));
  prompt = prompt.filter((message) => shown.some(({ id }) => id === message.id) || !mayBeMissed(message));
  assert.deepEqual(outline(prompt), outline(shown));
  const votesOf = (messages) => messages.filter(({ role }) => role === "user").map(({ metadata }) => metadata?.vote);
  assert.deepEqual(votesOf(prompt), votesOf(shown), "the prompt lacks an edit of a question's metadata");
  // The page may not have read the end of an answer yet.
  const textOf = ({ parts }) => parts.map((part) => (part.type === "text" ? part.content : "")).join("");
  for (const message of prompt) {
    const text = textOf(shown.find(({ id }) => id === message.id));
    assert.ok(text === FORGED_TEXT || textOf(message).startsWith(text), `the prompt lacks "${text}"`);
  }
}

/** Return the keys under which the test records that a page has displayed these messages. */
function displayKeys(messages) {
  return messages.flatMap(({ id, role, parts }, index) => {
    return role === "user" ? [id, parts[0]?.content] : [id, `answer to ${messages[index - 1]?.id}`];
  });
}

/** Check what a request has removed from `before`, the prompt of the previous response, against its page's display. */
function assertRemovals(before, { prompt, displayed, shownIds, isPlain }) {
  const askedIndex = before.findIndex(({ id, role }) => role === "user" && id === prompt.at(-1).id);
  const indexOf = (message) => prompt.findIndex(({ id }) => id === message.id);
  const remaining = questionsOf(prompt);
  let isTurnKept = true;
  // A plain page may remove what follows the question that it edits or regenerates.
  for (const [index, message] of (isPlain && askedIndex >= 0 ? before.slice(0, askedIndex) : before).entries()) {
    const [text] = questionsOf([message]);
    if (text) isTurnKept = indexOf(message) >= 0 && index !== askedIndex;
    assert.ok(indexOf(message) >= 0 || !shownIds.has(message.id) || isOnlyThinking(message), "a shown message is gone");
    const lost = [];
    if (text && !remaining.includes(text)) lost.push(text);
    // A snapshot, which plain requests cause, moves lone reasoning into the next message.
    if (!text && isTurnKept && indexOf(message) < 0 && !isOnlyThinking(message)) lost.push(message.id);
    const isUnanswered = prompt[indexOf(message) + 1]?.role === "user";
    if (text && index === before.length - 1 && isTurnKept && isUnanswered) lost.push(`answer to ${message.id}`);
    for (const key of lost) {
      count("checked removal");
      assert.ok(!isPlain && displayed.has(key), `"${remaining.at(-1)}" has removed "${key}" without proof`);
    }
  }
}

/** Return an error's message, and both values of a failed comparison, because Node.js shortens their difference. */
function describe(error) {
  const { operator, actual, expected } = error.cause ?? error;
  if (operator !== "deepStrictEqual") return error.message;
  return `${error.message}\nactual: ${JSON.stringify(actual)}\nexpected: ${JSON.stringify(expected)}`;
}

/** A chat, and what its users have asked for. The text of each question is unique. */
class Chat {
  accepted = new Set();
  /** The questions that a user has seen and then edited or discarded. No others may disappear. */
  removable = new Set();
  /** The conversations that a tab has shown, to which it can return. */
  branches = [];
  /** Whether the tabs have agreed since the last action, so that the next request comes from a current page. */
  isSettled = false;
  /** The accepted requests, by the IDs of their responses. */
  requests = new Map();
  /** The IDs of the questions that plain pages have edited or regenerated. */
  plainEditIds = new Set();
  /** The tab that has first sent each question. */
  senders = new Map();
  requestCount = 0;
  errors = [];

  /** `users` has the user of each tab. */
  constructor(id, tenant, users = ["ann", "ann"]) {
    this.users = users;
    this.path = `/chats/${encodeURIComponent(id)}`;
    this.cookie = `tenant=${tenant}; user=${users[0]}`;
    this.tenant = tenant;
  }

  get = async (path) => (await fetch(backends[0] + path, { headers: { cookie: this.cookie } })).json();

  /** Return the messages of the conversation, and those that have been removed from it. */
  async listEverStored() {
    const current = await this.get(`${this.path}/messages`);
    const removed = await this.get(`${this.path}/removed`);
    return [...current, ...removed];
  }

  hasPrompt(text) {
    return [...this.requests.values()].some(({ prompt }) => questionsOf(prompt).includes(text));
  }

  /** Return whether a user has discarded a question, or has edited or regenerated an earlier one in a plain page. */
  mayLack(text) {
    if (this.removable.has(text)) return true;
    return [...this.requests.values()].some(({ prompt }) => {
      const index = prompt.findIndex(({ id }) => this.plainEditIds.has(id));
      return index >= 0 && questionsOf(prompt.slice(index)).includes(text);
    });
  }

  async stopHangingAnswer() {
    const { responseId, messages } = await this.get(this.path);
    if (!questionsOf(messages).at(-1)?.endsWith("-hangs")) return;
    await fetch(`${backends[0]}${this.path}/stop/${responseId}`, { method: "POST", headers: { cookie: this.cookie } });
  }

  /** Let the backend insert a message at the start of the chat. */
  async addNotice() {
    this.requestCount++;
    const url = `${backends[0]}${this.path}/notices/${randomUUID()}`;
    const response = await fetch(url, { method: "POST", headers: { cookie: this.cookie } });
    this.requestCount--;
    assert.ok(response.ok);
  }
}

/** A page. Tab 0 reads through the backend with a cookie, and tab 1 from the cluster with short-lived tokens. */
class Tab {
  tokenCount = 0;
  isLoaded = false;
  /** The way in which the next question fails, if any. */
  fault;
  /** Whether the tab's request must be accepted, because the tab was current and no other action has begun since. */
  isCurrent = false;
  /** Whether the next request for the history fails. */
  failsLoad = false;
  /** Whether a request waits in `onResponse`, after it has collected its messages, until the history is shown. */
  waitsInOnResponse = false;
  /** The question that the user has asked before the first load, until the tab posts a request. */
  earlyQuestion;
  /** The questions that the backend has refused because of another user's answer. */
  refused = new Set();
  /** The questions that this tab's user has asked to answer again. */
  #reloaded = new Set();
  /** The IDs of the questions that the tab has reported as not sent. */
  #unsentIds = new Set();
  /** The ID of a question that a history has taken off the page during `onResponse`, until the page shows it again. */
  #displacedId;
  /** The run IDs of the requests that lack that question or that history, without removing it. */
  #incompleteRunIds = new Set();
  #isClosed = false;
  /** The functions that let the running client tools return. */
  #runningTools = [];
  /** The calls and results that the tab has shown with an error, by `toolPartKey`. */
  #failedToolParts = new Map();
  #onReply = () => {};
  #onEmptyAnswer = () => {};
  #displayed = new Set();
  /** What the tab had displayed when it collected the messages of each request, by the request's run ID. */
  #displayedByRunId = new Map();
  /** The messages of each request of `chatConnection`, whose body has only the change. */
  #messagesByRunId = new Map();
  /** The size of the largest request body, except directly after a load that has timed out. */
  maxUploadBytes = 0;
  #hasLoadTimedOut = false;
  #lag;
  catchUp = () => {};

  /** With a `history`, the tab uses the official transport, and reads through ReadProxy. */
  constructor(chat, index, history) {
    this.chat = chat;
    this.user = chat.users[index];
    this.isPlain = Boolean(history);
    const token = () => {
      this.tokenCount++;
      return chat.get("/token");
    };
    const reads = index === 0 ? {} : { url: `${cluster}/v1/stream/`, token };
    const api = backends[index] + chat.path;
    const options = history
      ? this.#useOfficialTransport(api, `${backends[index]}/streams`, history)
      : { connection: this.#connect({ api, ...reads, fetch: this.#fetch, onRetry() {} }) };
    this.connection = options.connection;
    this.stop ??= options.connection.stop;
    const onChunk = (event) => {
      this.isLoaded ||= event.type === "MESSAGES_SNAPSHOT";
      const isExpected = ANSWER_ERROR.test(event.message) || UNSENT_ERROR.test(event.message);
      if (event.type === "RUN_ERROR" && !isExpected) chat.errors.push(event.message);
    };
    const onMessagesChange = (messages) => {
      for (const key of displayKeys(messages)) this.#displayed.add(key);
      if (messages.some(({ id }) => id === this.#displacedId)) this.#displacedId = undefined;
      if (chat.hasLateTools) this.#recordFailedToolParts(messages);
      if (questionsOf(messages.slice(-1))[0]) this.finishTools();
      if (messages.some(isEmptyAnswer)) this.#onEmptyAnswer();
    };
    const onResponse = () => {
      this.#displayedByRunId.set(this.client.getCurrentRunId(), new Set(this.#displayed));
      if (this.#displacedId) this.#incompleteRunIds.add(this.client.getCurrentRunId());
      if (this.waitsInOnResponse && !this.isLoaded) return this.#waitUntilDisplaced();
    };
    const callbacks = { onChunk, onMessagesChange, onResponse };
    const tools = TOOLS.map((tool) => ({ ...tool, execute: this.#execute }));
    this.client = new ChatClient({ threadId: chat.path, tools, ...callbacks, ...options });
    this.client.attach();
  }

  async #waitUntilDisplaced() {
    const { id } = this.client.getMessages().at(-1);
    // The request names the history's response if that history arrives within the same millisecond.
    this.#incompleteRunIds.add(this.client.getCurrentRunId());
    await eventually(() => assert.ok(this.isLoaded));
    this.#displacedId = id;
  }

  /** Run a client tool. A late one returns when the next question appears, or when the tabs must agree. */
  #execute = async ({ city }) => {
    if (this.chat.hasLateTools) await new Promise((resolve) => this.#runningTools.push(resolve));
    return { city, temperature: -7 };
  };

  finishTools() {
    for (const finish of this.#runningTools.splice(0)) finish();
  }

  #recordFailedToolParts(messages) {
    for (const message of messages) {
      const failedParts = message.parts.filter((part) => isToolPart(part) && part.state === "error");
      for (const part of failedParts) this.#failedToolParts.set(toolPartKey(message, part), part);
    }
  }

  /**
   * Restore the stored error that the result of a late tool has replaced. A tool that returns after the next answer has
   * appeared causes no request, so the page keeps that result until its next history.
   */
  #withoutLateResults(message) {
    const restore = (part) => {
      if (part.state !== "complete") return part;
      return this.#failedToolParts.get(toolPartKey(message, part)) ?? part;
    };
    return { ...message, parts: message.parts.map(restore) };
  }

  #connect(options) {
    const connection = chatConnection(options);
    const send = async (messages, data, signal, run) => {
      this.#messagesByRunId.set(run.runId, JSON.parse(JSON.stringify(messages)));
      await connection.send(messages, data, signal, run);
      const { id, role } = messages.at(-1);
      if (role === "user" && this.#hasUnsent) this.#unsentIds.add(id);
      // A closed tab withholds its early question. `assertRecoverable` then checks that it is never stored.
      if (this.#isClosed && this.earlyQuestion && LEFT_CHAT_ERROR.test(connection.currentError({})?.message)) {
        count("early question of a closed tab");
        this.chat.accepted.delete(this.earlyQuestion);
      }
    };
    return { ...connection, send };
  }

  #useOfficialTransport(sendUrl, root, { messages, path, offset, lastResponseId }) {
    const forwardedProps = { lastResponseId };
    const headers = { cookie: this.chat.cookie };
    this.isLoaded = true;
    this.stop = () => this.#fetch(`${sendUrl}/stop/${forwardedProps.lastResponseId || "none"}`, { method: "POST" });
    const readUrl = path && `${root}/${path.split("/").map(encodeURIComponent).join("/")}`;
    const connection = durableStreamConnection({
      sendUrl,
      readUrl,
      headers,
      initialOffset: offset,
      fetchClient: this.#fetch,
    });
    return {
      // Without a path, the page only sends.
      connection: path ? connection : { send: connection.send, subscribe: () => new ReadableStream() },
      initialMessages: messages,
      forwardedProps,
      onCustomEvent(name, value) {
        if (name === "durable-streams.response-started") forwardedProps.lastResponseId = value;
      },
    };
  }

  #fetch = async (url, init) => {
    const { chat } = this;
    const headers = new Headers(init.headers);
    if (!url.startsWith(cluster)) headers.set("cookie", `tenant=${chat.tenant}; user=${this.user}`);
    if (!url.includes(chat.path) || url.includes("/events?")) {
      const response = await fetchWithLatency(url, { ...init, headers });
      if (!response.body) return response;
      const transform = async (bytes, output) => {
        await this.#lag;
        output.enqueue(bytes);
      };
      return new Response(response.body.pipeThrough(new TransformStream({ transform })), response);
    }
    // A browser tab that was closed cannot send its waiting question.
    if (this.#isClosed && init.body && JSON.parse(init.body).awaitedResponseId) throw new TypeError("fetch failed");
    if (this.failsLoad && !init.method) {
      this.failsLoad = false;
      return new Response("unavailable", { status: 503 });
    }
    chat.requestCount++;
    try {
      const isMessage = init.body && !url.includes("/stop/");
      const response = await (isMessage ? this.#post(url, { ...init, headers }) : fetch(url, { ...init, headers }));
      if (![200, 202, 204, 409, 423, 429].includes(response.status)) chat.errors.push(`status ${response.status}`);
      return response;
    } catch (error) {
      this.#hasLoadTimedOut = error.name === "TimeoutError";
      throw error;
    } finally {
      chat.requestCount--;
      this.#onReply();
    }
  };

  async #post(url, init) {
    const { chat, fault } = this;
    const { messages: uploaded, resume, runId, data, lastResponseId = data.lastResponseId } = JSON.parse(init.body);
    const messages = this.#messagesByRunId.get(runId) ?? uploaded;
    // A page waits only five seconds for the turns of other pages. It then uploads them instead of referring to them.
    if (!this.#hasLoadTimedOut) this.maxUploadBytes = Math.max(this.maxUploadBytes, init.body.length);
    this.#hasLoadTimedOut = false;
    const [question] = questionsOf(messages.slice(-1));
    if (question && !resume) {
      if (!chat.senders.has(question)) chat.senders.set(question, this);
      const isDeliberate = chat.senders.get(question) === this || this.#reloaded.has(question);
      if (!isDeliberate) chat.errors.push(`an idle user has sent "${question}" again`);
    }
    this.earlyQuestion = undefined;
    this.fault = undefined;
    if (fault) count(fault);
    if (fault === "network") throw new TypeError("fetch failed");
    if (fault === "overload") return new Response("overloaded", { status: 429 });
    const requestId = randomUUID();
    init.headers.set("request-id", requestId);
    const response = await fetchWithLatency(url, init).catch((error) => {
      // This explains a later failure: the page keeps its question, which the sequence does not retry.
      console.log(`unplanned failure of a request to ${chat.path}: ${error.message}`);
      throw error;
    });
    const { isCurrent } = this;
    this.isCurrent = false;
    count(
      `${this.isPlain ? "plain " : ""}${resume ? "approval" : question ? "question" : "tool result"} ${response.status}`,
    );
    if (isCurrent && question && !response.ok) chat.errors.push(`a current page could not send "${question}"`);
    if (response.status === 423) {
      if (chat.users[0] === chat.users[1]) chat.errors.push("a user's own answer has blocked a request");
      this.refused.add(question);
    }
    if (response.ok) {
      const { responseId, previousResponseId } = await response.clone().json();
      const received = await (await fetch(new URL(`/prompts/${requestId}`, url))).json();
      const prompt = await withStoredReasoning(withoutPlaceholders(received), messages, chat);
      const displayed = this.#displayedByRunId.get(runId);
      const shownIds = new Set(messages.map(({ id }) => id));
      const isAutomatic = !question && !resume;
      const { user, isPlain } = this;
      // A late client tool repeats a stored question, even while the page reports another one as not sent.
      const isStored = (message) => chat.hasPrompt(questionsOf([message])[0]);
      const unsent = messages.filter((message) => this.#unsentIds.has(message.id) && !isStored(message));
      chat.requests.set(responseId, { previousResponseId, prompt, displayed, shownIds, isPlain, user, isAutomatic });
      const isComplete = !this.isPlain && !this.#incompleteRunIds.has(runId);
      const hasSeenAll = isCurrent || (isComplete && previousResponseId === lastResponseId);
      count(hasSeenAll ? "prompt of a current page" : "prompt of a stale page");
      // A page can show another user's answer below its unsent questions. They go only with its next question.
      const expected = messages.filter((message) => !unsent.includes(message));
      if (question && !resume) {
        expected.splice(unsent.includes(messages.at(-1)) ? expected.length : -1, 0, ...unsent);
        this.#unsentIds.clear();
      }
      for (const text of questionsOf(hasSeenAll ? expected : prompt)) chat.accepted.add(text);
      try {
        assertPrompt(prompt, await withoutLocalAnswers(expected, prompt, chat), hasSeenAll, isCurrent);
      } catch (error) {
        chat.errors.push(`${describe(error)}\nshown: ${JSON.stringify(messages)}`);
      }
    }
    if (fault === "lost reply") throw new TypeError("fetch failed");
    return response;
  }

  /** Delay the tab's reads until `catchUp`, which makes it stale. */
  lag() {
    this.catchUp();
    this.#lag = new Promise((resolve) => (this.catchUp = resolve));
  }

  reload() {
    this.#reloaded.add(questionsOf(this.client.getMessages()).at(-1));
    return this.client.reload();
  }

  nextReply() {
    return new Promise((resolve) => {
      this.#onReply = resolve;
    });
  }

  nextEmptyAnswer() {
    return new Promise((resolve) => {
      this.#onEmptyAnswer = resolve;
    });
  }

  close() {
    this.#isClosed = true;
    this.catchUp();
    this.client.unsubscribe();
  }

  /** Send a question again that has stopped waiting for another user's answer. */
  retryUnsent() {
    const { client, chat } = this;
    const question = questionsOf(client.getMessages()).at(-1);
    if (client.getIsLoading() || !this.#hasUnsent || chat.hasPrompt(question)) return;
    count("retry of an unsent question");
    this.reload().catch((error) => chat.errors.push(error.message));
  }

  get #hasUnsent() {
    return !this.isPlain && UNSENT_ERROR.test(this.connection.currentError({})?.message);
  }

  get errorText() {
    return this.connection.currentError({ error: this.client.getError() })?.message;
  }

  get state() {
    const { client } = this;
    const conditions = {
      history: !this.isLoaded,
      status: ["submitted", "streaming"].includes(client.getStatus()),
      resuming: client.getInterruptState().resuming,
      isLoading: client.getIsLoading(),
      sessionGenerating: client.getSessionGenerating(),
    };
    return {
      messages: comparable(client.getMessages().map((message) => this.#withoutLateResults(message))),
      approvals: client.getInterrupts().map(({ id }) => id),
      busyReasons: Object.keys(conditions).filter((name) => conditions[name]),
    };
  }
}

/** Wait until all tabs are idle and show the stored messages. Stop a response that would never end. */
async function assertAgree(chat, tabs) {
  for (const tab of tabs) tab.catchUp();
  await eventually(async () => {
    for (const tab of tabs) tab.finishTools();
    assert.ok(tabs[0].isLoaded, "the history has not loaded");
    const { busyReasons, messages } = tabs[0].state;
    // A waiting question can be in either tab, and its tab's stop would cancel only the wait.
    // The other user's question can appear below it, and has no text until the wait ends.
    const lastQuestionOf = (tab) => questionsOf(tab.state.messages).findLast((text) => text !== undefined);
    const isWaiting = tabs.some((tab) => tab.refused.has(lastQuestionOf(tab)));
    if (isWaiting) await chat.stopHangingAnswer();
    else if (busyReasons.length > 0 && questionsOf(messages).at(-1)?.endsWith("-hangs")) await tabs[0].stop();
    assert.equal(chat.requestCount, 0);
    for (const tab of tabs) tab.retryUnsent();
    // Tabs that only watch look idle between a snapshot and the start of its run.
    assert.notEqual(messages.at(-1)?.role, "user", "the last question has no answer");
    const expected = { ...tabs[0].state, busyReasons: [] };
    for (const tab of tabs) {
      // Only the pages of the answer's user ask for the approval of a client tool.
      const { approvals } = tabs.find(({ user }) => user === tab.user).state;
      assert.deepEqual(tab.state, { ...expected, approvals });
      assert.deepEqual(approvals.filter(isBackendApproval), expected.approvals.filter(isBackendApproval));
    }
    const call = messages.at(-1)?.parts.at(-1);
    assert.ok(
      call?.name !== "client_tool" ||
        !questionsOf(messages).at(-1).endsWith("client_tool") ||
        messages.at(-1).metadata?.tanstack?.stopReason,
      "a client tool has no result",
    );
    assert.deepEqual(comparable(await chat.get(`${chat.path}/messages`)), expected.messages);
    // Only the failure of a tab's own request can distinguish its error from that of the others.
    const errors = tabs.filter(({ isPlain }) => !isPlain).map(({ errorText }) => errorText);
    const answerErrors = new Set(errors.filter((text) => !text || ANSWER_ERROR.test(text)));
    assert.ok(answerErrors.size <= 1, `the tabs have different errors: ${JSON.stringify(errors)}`);
    const shown = questionsOf(expected.messages);
    const lost = [...chat.accepted].filter((text) => !shown.includes(text) && !chat.mayLack(text));
    assert.deepEqual({ lost, shown }, { lost: [], shown: [...new Set(shown)].filter((q) => chat.accepted.has(q)) });
  });
  assert.ok(chat.errors.length === 0, chat.errors.join("\n"));
  chat.isSettled = true;
  chat.branches.push(tabs[0].client.getMessages());
}

/** Check that each accepted question is in the conversation, or can be recovered. */
async function assertRecoverable(chat) {
  const stored = questionsOf(await chat.listEverStored());
  assert.deepEqual(new Set(stored), chat.accepted);
}

/** Return the messages after a change through `setMessages`. `index` is the position of a question. */
function change(chat, messages, action, index, parts, pick) {
  const edited = { ...messages[index], parts };
  const forgedParts = [
    { type: "text", content: FORGED_TEXT },
    { type: "structured-output", status: "complete", raw: FORGED_TEXT },
  ];
  const forge = (message) => (message.role === "assistant" ? { ...message, parts: forgedParts } : message);
  const changes = {
    edit: () => [...messages.slice(0, index), edited],
    replace: () => messages.slice(0, index),
    regenerate: () => messages.slice(0, index + 1),
    rewrite: () => messages.with(index, { ...edited, parts: [{ type: "text", content: `old ${parts[0].content}` }] }),
    remove: () => messages.filter(() => pick([true, true, false])),
    clear: () => [],
    vote: () => messages.map((message) => ({ ...message, metadata: { vote: parts[0].content } })),
    strip: () => messages.map(({ metadata, ...message }) => message),
    branch: () => pick(chat.branches) ?? messages,
    forge: () => [
      { id: FORGED_TEXT, role: "assistant", parts: forgedParts },
      ...messages.filter(({ id }) => id !== FORGED_TEXT).map(forge),
    ],
  };
  return changes[action]();
}

/**
 * Block until the clock advances, so that no event reaches a page meanwhile. A user cannot remove a message within the
 * millisecond in which it appears, and the connection keeps such a message. It also keeps a question that is sent in
 * the millisecond of a snapshot and removed before its reply, because that snapshot may have taken it off the page.
 */
function spendReactionTime() {
  const startedAtMs = Date.now();
  while (Date.now() === startedAtMs);
}

/** Perform an action. The sequence does not wait for its result. */
async function act(tab, action, text, pick) {
  const { chat, client } = tab;
  const messages = client.getMessages();
  const [approval] = client.getInterrupts();
  const index = pick(messages.flatMap(({ role }, index) => (role === "user" ? [index] : [])));
  const parts = [{ type: "text", content: text }, ...pick([[], [], [], [IMAGE]])];
  const send = (whenBusy) => client.sendMessage({ content: parts }, undefined, { whenBusy });
  if (action === "notice") return chat.addNotice();
  if (action === "lag") return tab.lag();
  // An earlier stop would withhold the tab's question. connection.test.mjs covers that.
  if (action === "stop" && !tab.isLoaded) return;
  if (action === "stop") return chat.usesLibraryStop ? client.stop() : tab.stop();
  // TanStack AI refuses a new message while the response to the tab's approval is in flight, so the user regenerates.
  if (client.getInterruptState().resuming) return tab.reload();
  // It also refuses one until the user has answered an approval that it can resolve.
  if (approval && (action === "approve" || (["send", "queue"].includes(action) && approval.canResolve))) {
    const approved = pick([true, false]);
    if (approval.canResolve) return approval.resolveInterrupt(approved);
    return client.resumeInterruptsUnsafe([{ interruptId: approval.id, status: "resolved", payload: { approved } }]);
  }
  spendReactionTime();
  if (action === "queue") {
    count("queued question");
    return Promise.all([client.sendMessage(`first ${text} text`), send("queue")]);
  }
  if (action === "send" || action === "approve" || index === undefined) return send(pick(["queue", "interrupt"]));
  const changed = change(chat, messages, action, index, parts, pick);
  const kept = questionsOf(changed);
  if (!tab.isPlain) {
    for (const question of questionsOf(messages)) if (!kept.includes(question)) chat.removable.add(question);
  } else if (PLAIN_CHANGES.includes(action)) {
    chat.plainEditIds.add(messages[index].id);
  }
  client.setMessagesManually(changed);
  return action === "edit" || action === "regenerate" ? tab.reload() : send("interrupt");
}

/** Perform an action whose request fails, and then retry it as a user would. */
async function failAndRetry(tab, action, text, pick) {
  const fault = pick(FAULTS);
  tab.fault = fault;
  // After a lost reply, the action lasts as long as its answer.
  const acting = act(tab, action, text, pick);
  await (fault === "lost reply" ? tab.nextReply() : acting);
  const shown = questionsOf(tab.client.getMessages());
  await sleep(pick([0, 100]));
  if (fault !== "lost reply") assert.deepEqual(questionsOf(tab.client.getMessages()), shown);
  tab.reload().catch((error) => tab.chat.errors.push(error.message));
}

/** Send a question from a page that has not loaded its history. It must be stored unless the page closes first. */
async function sendEarly(tab, moment, text) {
  const { chat, client } = tab;
  count(`question ${moment}`);
  tab.earlyQuestion = text;
  tab.failsLoad = moment === "after failed load";
  tab.waitsInOnResponse = moment === "during onResponse";
  if (moment !== "before load") client.subscribe();
  // With two users, the question may wait, and its user can discard it meanwhile.
  if (chat.users[0] === chat.users[1]) chat.accepted.add(text);
  client.sendMessage(text).catch((error) => chat.errors.push(error.message));
  // TanStack AI drops a request that is interrupted before it reaches the connection.
  if (tab.waitsInOnResponse)
    await eventually(() => assert.ok(chat.hasPrompt(text) || tab.refused.has(text), `"${text}" was not accepted`));
}

/** Perform one action in a page without `chatConnection`, which has no messages, earlier ones or the stored ones. */
async function actInPlainPage(chat, index, text, pick) {
  const stored = await chat.get(`${chat.path}/messages`);
  const tab = new Tab(chat, index, { messages: pick([[], pick(chat.branches) ?? [], stored, stored]) });
  const action = pick(["send", "send", ...PLAIN_CHANGES, ...CHANGES]);
  act(tab, action, text, pick).catch((error) => chat.errors.push(error.message));
  await tab.nextReply();
  tab.close();
}

async function runSequence(seed, trace) {
  // The Python backend uses pydantic-ai for these chats.
  const isAgent = seed % 3 === 0;
  // The official transport sends neither tools nor approvals, and its page must reload after a conflict.
  const isOfficial = IS_PYTHON && seed % 5 === 4;
  // These sequences favor regenerations, after which the model reuses the ID of an answered call.
  const reusesCallIds = seed % 6 === 2 && !isOfficial;
  const actions = [...ACTIONS, ...Array(reusesCallIds ? 20 : 0).fill("regenerate")];
  const favorsClientTools = reusesCallIds || seed % 4 === 1;
  const model = reusesCallIds ? "reuse" : "model";
  const users = [`ann${seed}`, seed % 2 === 1 && !isOfficial ? `bob${seed}` : `ann${seed}`];
  const chat = new Chat(`${isAgent ? "agent" : model} ä%41?#${seed}`, `team${seed}`, users);
  // The library's own `stop` disables client tools and approvals in its tab, and does not tell the connection.
  chat.usesLibraryStop = seed % 10 === 3;
  chat.hasLateTools = seed % 4 === 1;
  const behaviors = [
    ...BEHAVIORS,
    ...HANGING_BEHAVIORS,
    ...(isAgent ? AGENT_BEHAVIORS : []),
    ...Array(favorsClientTools ? 20 : 0).fill("client_tool"),
  ].filter((name) => !(isOfficial || chat.usesLibraryStop) || !/client_tool$|approval/.test(name));
  async function open(index) {
    const tab = new Tab(chat, index, isOfficial && (await chat.get(chat.path)));
    tab.client.subscribe();
    return tab;
  }
  const allowedChanges = isOfficial ? PLAIN_CHANGES : CHANGES;
  const tabs = [await open(0), await open(1)];
  try {
    for (let step = 0; step < STEP_COUNT; step++) {
      const bytes = [...createHash("sha256").update(`${seed} ${step}`).digest()];
      const pick = (choices) => choices[bytes.pop() % choices.length];
      const index = pick([0, 1]);
      const action = pick(tabs[index].state.approvals.length ? [...actions, ...actions.map(() => "approve")] : actions);
      const text = `${step} ${pick(behaviors)}`;
      const pause = isOfficial ? "settle" : pick([0, 20, 100, 300, "settle", "settle"]);
      trace.push(`tab ${index}: ${action} (${text}), then ${pause}`);
      count(tabs[index].state.busyReasons.length > 0 ? "action while busy" : "action while idle");
      const canFail = chat.isSettled && !isOfficial && (action === "send" || CHANGES.includes(action));
      const isWaiting = /"(input-complete|approval-requested)"/.test(JSON.stringify(tabs[index].state.messages));
      for (const tab of tabs) tab.isCurrent = chat.isSettled && tab === tabs[index] && allowedChanges.includes(action);
      chat.isSettled = false;
      if (canFail && !isWaiting && pick([true, false, false])) {
        trace.push("the request fails and is retried");
        await failAndRetry(tabs[index], action, text, pick);
      } else if (action === "plain" || (isOfficial && action === "early")) {
        await actInPlainPage(chat, index, text, pick);
      } else if (action === "early") {
        tabs[index].close();
        tabs[index] = new Tab(chat, index);
        await sendEarly(tabs[index], pick(EARLY_SENDS), text);
      } else if (CHANGES.includes(action) && !allowedChanges.includes(action)) {
        act(tabs[index], action, text, pick).catch((error) => chat.errors.push(error.message));
        await tabs[index].nextReply();
        tabs[index].close();
        tabs[index] = await open(index);
      } else if (action === "reload") {
        tabs[index].close();
        tabs[index] = await open(index);
      } else {
        act(tabs[index], action, text, pick).catch((error) => chat.errors.push(error.message));
      }
      await (pause === "settle" ? assertAgree(chat, tabs) : sleep(pause));
    }
    await assertAgree(chat, tabs);
    trace.push("fresh page");
    tabs.push(await open(seed % 2));
    await assertAgree(chat, tabs);
    await assertRecoverable(chat);
    for (const request of chat.requests.values()) {
      const previous = chat.requests.get(request.previousResponseId);
      if (request.isAutomatic) assert.equal(request.user, previous.user, "a response has started for an idle user");
      // A notice has no prompt. `assertAgree` checks the questions in that case too.
      assertRemovals(previous?.prompt ?? [], request);
    }
    count(`${isOfficial ? "official transport" : "chatConnection"} with ${isAgent ? "backend tools" : "a model"}`);
  } finally {
    for (const tab of tabs) tab.close();
  }
}

async function checkTokenExpiryDuringAnswer() {
  const tab = new Tab(new Chat("expiry", "ann"), 1);
  await tab.client.sendMessage("slow");
  assert.equal(tab.state.messages[1].parts[0].content, "01234567");
  assert.ok(tab.tokenCount > 1, "the first token has not expired");
  tab.close();
}

/** Send a question while the page has the empty answer with which the connection reports a stored failure. */
async function checkQuestionDuringStatusChange(action) {
  const chat = new Chat(`${action} during status change`, "cat");
  const first = new Tab(chat, 0);
  await first.client.sendMessage("1 failure");
  await assertAgree(chat, [first]);
  const second = new Tab(chat, 1);
  second.client.subscribe();
  await second.nextEmptyAnswer();
  if (action === "forge") {
    spendReactionTime();
    second.client.setMessagesManually(change(chat, second.client.getMessages(), action));
  }
  await second.client.sendMessage("2 text");
  await assertAgree(chat, [first, second]);
  const texts = second.state.messages.map(({ parts }) => parts[0]?.content);
  assert.deepEqual(texts, ["1 failure", "An ", "2 text", "An answer"]);
  first.close();
  second.close();
}

async function checkUploadSize() {
  const chat = new Chat("agent with photos", "bob");
  const toMessage = (id) => ({ id: `m${id}`, role: id % 2 ? "assistant" : "user", parts: [toPart(`Message ${id}`)] });
  const toPart = (content) => ({ type: "text", content });
  const body = JSON.stringify([...Array(400).keys()].map(toMessage));
  await fetch(`${backends[0]}${chat.path}/messages`, { method: "PUT", headers: { cookie: chat.cookie }, body });
  const tabs = [new Tab(chat, 0), new Tab(chat, 1)];
  const [{ client }, other] = tabs;
  for (const tab of tabs) tab.client.subscribe();
  async function perform(action) {
    await action;
    await assertAgree(chat, tabs);
  }
  const photo = { type: "image", source: { type: "data", mimeType: "image/jpeg", value: "A".repeat(3_000_000) } };
  await perform(other.client.sendMessage({ content: [toPart("1 text"), photo] }));
  await perform(client.sendMessage({ content: [toPart("2 text"), photo] }));
  tabs[0].maxUploadBytes = 0;
  await perform(client.reload());
  await perform(other.client.sendMessage(`${"long ".repeat(4000)}reasoning`));
  await perform(client.sendMessage("3 text"));
  const [question] = client.getMessages().slice(-2);
  chat.removable.add("3 text");
  client.setMessagesManually([...client.getMessages().slice(0, -2), { ...question, parts: [toPart("4 text")] }]);
  await perform(client.reload());
  await perform(client.sendMessage("5 server_approval"));
  await perform(act(tabs[0], "approve", "", (choices) => choices[0]));
  assert.match(JSON.stringify(client.getMessages().slice(-2)), /Visited Oslo/);
  assert.ok(tabs[0].maxUploadBytes < 2000, `${tabs[0].maxUploadBytes} bytes`);
  for (const tab of tabs) tab.close();
}

// A backend answers once it has started.
await Promise.all(backends.map((url) => fetch(`${url}/prompts/none`)));
let [nextSeed, endSeed] = seeds.split(":").map(Number);
let failures = 0;
async function work() {
  while (nextSeed < endSeed && failures < MAX_FAILURES) {
    const [seed, trace] = [nextSeed++, []];
    await runSequence(seed, trace).catch((error) => {
      failures++;
      console.log(`FAILED seed ${seed}:\n${trace.join("\n")}\n${describe(error)}`);
    });
  }
}
await Promise.all([checkTokenExpiryDuringAnswer(), ...Array.from({ length: CONCURRENCY }, work)]);
await checkQuestionDuringStatusChange("send");
await checkQuestionDuringStatusChange("forge");
await checkUploadSize();
console.log(counts);
process.exit(failures ? 1 : 0);
