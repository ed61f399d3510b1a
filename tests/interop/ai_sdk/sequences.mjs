// Runs random sequences of user actions and faults in the tabs of one chat. Each tab is synchronized or plain.
// The tabs belong to one user, or to two members of a tenant.
// A seed fixes the choices, but not the interleaving.
import assert from "node:assert/strict";
import { createHash } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";
import { eventually } from "./eventually.mjs";
import { NETWORK_ERROR } from "./network.mjs";
import { assertAnswers, assertPrompt, assertToolResultsAreStored, isQuestion, versionOf, Witness } from "./oracle.mjs";
import { assertFreshLoadShows, Page } from "./page.mjs";
import {
  config,
  importTexts,
  newChatId,
  question,
  removedMessages,
  runAndExit,
  statusOf,
  stopResponse,
  storedMessages,
  textOf,
  turns,
  updateMessages,
  withText,
} from "./support.mjs";

const ACTIONS = [
  "send",
  "send",
  "sendTwice",
  "sendInBothTabs",
  "sendDuringAnswer",
  "sendRefused",
  "edit",
  "regenerate",
  "setMessages",
  "setMessages",
  "stop",
  "reload",
  "reload",
  "updateFromBackend",
  "goOffline",
  "settle",
];
const STARTS = ["after the load", "after the load", "before the load", "during the load", "after a failed load"];
const CHANGES = ["truncate", "remove", "rewrite", "forge", "clear", "switchBranch", "switchBranch"];
const LOSSES = [undefined, undefined, undefined, undefined, undefined, undefined, "request", "response"];
const ENDINGS = ["ends", "ends", "ends", "ends", "slow", "slow", "slow", "hangs", "hangs", "fails", "dies"];
const garble = (message) => Object.assign(message, withText(message, "garbled"));
/** The lists that an application's `prepareSendMessagesRequest` returns. None of them may affect the stored chat. */
const PREPARATIONS = {
  default: undefined,
  shortened: ({ messages }) => ({ body: { messages: messages.slice(-2) } }),
  "only the last": ({ messages }) => ({ body: { message: messages.at(-1) } }),
  empty: () => ({ body: { messages: [] } }),
  reordered: ({ messages }) => ({ body: { messages: messages.reverse() } }),
  altered: ({ messages }) => ({ body: { messages: [...messages.slice(0, -1).map(garble), messages.at(-1)] } }),
};
const withAnswerMetadata = (messages, metadata) =>
  messages.map((message) => (isQuestion(message) ? message : { ...message, metadata }));
/** What an application does to a page's metadata before the user's requests. Only the last change is an edit. */
const METADATA_CHANGES = {
  kept: undefined,
  replaced: (messages) => withAnswerMetadata(messages, { vote: "up" }),
  stripped: (messages) => withAnswerMetadata(messages, undefined),
  edited(messages, label) {
    const first = messages.find(isQuestion);
    // The part of an imported question has a field that the backend does not accept in an edit.
    const edited = { ...withText(first, textOf(first)), metadata: { label } };
    return messages.map((message) => (message === first ? edited : message));
  },
};
const REFUSAL = "scripted refusal";
const CONFLICT = /changed in another tab|removed or replaced/;
const BUSY = /another member's answer (is in progress|had not finished)/i;
const ANSWER_FAILURE = /scripted (failure|death)|The answer was interrupted/;
const ACTION_COUNT = 8;
const CONCURRENCY = 10;
const counts = {};

function count(name) {
  counts[name] = (counts[name] ?? 0) + 1;
}

const lastQuestion = (messages) => textOf(messages.findLast(isQuestion)) ?? question(0);
const isRefused = (text) => text.includes("refused");

/** A page, and the record of its user. */
class Tab extends Page {
  witness = new Witness(this);
  /** Earlier conversations of the page. */
  branches = [];
  /** The texts of the new messages that the user has sent, and has not taken back. */
  typed = new Set();
  /** The texts in the requests that were refused for their content. */
  refused = new Set();
  /** Whether the user has clicked Stop since the last message. */
  hasStopped = false;
  /** Whether the user has regenerated an answer since the last message. If that fails, nothing stays unsent. */
  hasRegenerated = false;
  /** Whether a plain page may differ from the store until it reloads. */
  isStale = false;
  isResuming = false;
  /** Whether a request of the page has met a change from elsewhere. */
  hasConflicted = false;
  /** The key of the application's entry in `METADATA_CHANGES`. */
  metadataChange = "kept";

  changeMetadata(label) {
    const messages = METADATA_CHANGES[this.metadataChange]?.(this.chat.messages, label);
    if (!messages) return;
    this.witness.recordChange(this.chat.messages, messages);
    this.chat.messages = messages;
  }

  recordRefusal(messages) {
    for (const message of messages) this.refused.add(textOf(message));
  }

  /** Record that the user replaces the page's messages with these. */
  recordChange(messages) {
    this.branches.push(this.chat.messages);
    this.witness.recordChange(this.chat.messages, messages);
    const kept = messages.map(textOf);
    this.typed = new Set([...this.typed].filter((text) => kept.includes(text)));
  }
}

class Sequence {
  trace = [];
  /** @type {Tab[]} */
  tabs = [];
  /** @type {Tab[]} This includes closed pages, whose requests can still be on their way. */
  allPages = [];
  /** For each response ID, the questions that the model has received in the responses of that answer so far. */
  prompts = new Map();
  /** The texts of all questions that have been stored. */
  storedTexts = new Set();
  /** The versions of the messages that the backend's own code has removed. */
  moderated = new Set();
  /** The IDs of the messages that it has removed without a replacement. No version of these may return. */
  revokedIds = new Set();
  /** The user who has started the last response of each answer, by message ID. */
  owners = new Map();
  #draws = 0;
  #hangingAnswer;
  /** The last stored message before the latest response, if that response has replaced it. */
  #replacedMessage;
  #lastWrite = Promise.resolve();
  #fail;
  #failure = new Promise((_resolve, reject) => {
    this.#fail = reject;
  });

  constructor(seed) {
    this.seed = seed;
    const version = this.pick([6, 7]);
    const transport = this.pick(["default", "default", "default", "direct"]);
    this.options = { id: newChatId(version), version, model: this.pick(config.models), transport };
    this.users = ["ann", this.pick(["ann", "bob"])];
    this.name = `seed ${seed} ${this.users} ${JSON.stringify(this.options)}`;
  }

  pick(items) {
    const hash = createHash("sha256")
      .update(`${this.seed} ${this.#draws++}`)
      .digest();
    return items[hash.readUInt32BE() % items.length];
  }

  /** Return whether a message is an answer that belongs to another user than that of a page. */
  isForeign(message, page) {
    return this.owners.has(message?.id) && this.owners.get(message.id) !== page.user;
  }

  /** Return whether the backend's own code has removed or replaced a message. */
  isModerated(message) {
    return this.revokedIds.has(message.id) || this.moderated.has(versionOf(message));
  }

  nextText() {
    return `${this.pick(config.kinds)} ${this.pick(ENDINGS)} ${this.#draws}`;
  }

  note(event, detail = "") {
    count(event);
    this.trace.push(`${event} ${detail}`);
  }

  describe() {
    return [...this.trace, ...this.tabs.map((page) => page.describe())].join("\n");
  }

  close() {
    for (const page of this.tabs) page.close();
  }

  run() {
    return Promise.race([this.#runActions(), this.#failure]);
  }

  async #runActions() {
    if (this.pick([true, true, false])) await importTexts(this.options.id, turns(0, 1));
    for (const tab of [0, 1]) await this.reload(tab);
    let tab = 0;
    for (let step = 0; step < ACTION_COUNT; step++) {
      await sleep(this.pick([0, 0, 30, 200]));
      const waitsForAnswer = this.pick([true, false]);
      if (waitsForAnswer) await eventually(() => assert.ok(!this.tabs[tab].isBusy || this.#hangingAnswer));
      tab = this.pick([tab, tab, 1 - tab]);
      const page = this.tabs[tab];
      let action = this.pick(ACTIONS);
      if (this.pick([true, false]) && page.chat.error) action = "retry";
      if (this.pick([true, true, false]) && page.pendingApproval) action = "approve";
      this.note(action, `in tab ${tab} (${page.chat.status})`);
      if (this.tabs[0].isSynced !== this.tabs[1].isSynced) count("actions with both kinds of page");
      await this[action](tab);
    }
    await this.settle();
    await this.assertChatContinues(this.tabs[tab]);
  }

  /** Run one write at a time, so that each change of the store has a known author. Pages still race for their turn. */
  write(operation) {
    const result = this.#lastWrite.then(async () => operation(await storedMessages(this.options.id)));
    this.#lastWrite = result.catch(this.#fail);
    return result;
  }

  async deliver(page, tab, sent, forward, before) {
    const label = `in tab ${tab}: ${sent.map((message) => (isQuestion(message) ? textOf(message) : "A")).join(", ")}`;
    if (sent.map(textOf).some(isRefused)) {
      this.note("  refused", label);
      page.recordRefusal(sent);
      page.isStale = true;
      return new Response(REFUSAL, { status: 422 });
    }
    const response = await forward({ "x-report-prompt": "true" });
    const after = await storedMessages(this.options.id);
    this.note(`  ${response.status} for a ${isQuestion(sent.at(-1)) ? "question" : "continuation"}`, label);
    if (!response.ok) {
      await this.assertRefusalIsJustified(response, page, sent, before);
      assert.deepEqual(after.map(versionOf), before.map(versionOf));
      page.isStale = true;
      page.hasConflicted = true;
      if (sent.some((message) => this.isModerated(message))) page.recordRefusal(sent);
      return response;
    }
    const answer = after.at(-1);
    this.#replacedMessage = before.slice(-1).find((last) => !after.some(({ id }) => id === last.id));
    const continued = isQuestion(sent.at(-1)) ? undefined : sent.at(-1);
    assert.equal(response.headers.get("x-user"), `${page.user}.${page.chat.id}`);
    page.witness.assertResponseIsIntended(continued, !this.isForeign(answer, page));
    this.owners.set(answer.id, page.user);
    const previous = before.find(({ id }) => id === continued?.id) ?? continued;
    if (continued) assertToolResultsAreStored(continued, previous, answer);
    page.witness.assertRemovalsAreIntended(before, after);
    assert.ok(!after.some((message) => this.isModerated(message)), "a moderated message has returned");
    assertPrompt({ prompt: JSON.parse(response.headers.get("x-prompt")), sent, after, isSynced: page.isSynced });
    this.#hangingAnswer = lastQuestion(after).includes("hangs") ? after.at(-1) : undefined;
    const earlierQuestions = this.prompts.get(previous?.metadata?.responseId) ?? [];
    this.prompts.set(answer.metadata.responseId, [...earlierQuestions, lastQuestion(after)]);
    for (const message of after.filter(isQuestion)) this.storedTexts.add(textOf(message));
    for (const other of this.allPages) other.isStale ||= other !== page || lastQuestion(after).includes("dies");
    return response;
  }

  async assertRefusalIsJustified(response, page, sent, before) {
    const advice = await response.clone().text();
    if (response.status === 423) {
      assert.ok(statusOf(before) === "streaming" && this.isForeign(before.at(-1), page), advice);
    } else if (response.status === 403) {
      // Only a plain page runs the tools of another member's answer.
      assert.ok(!page.isSynced && this.isForeign(sent.at(-1), page), advice);
    } else {
      assert.equal(response.status, 409, advice);
      assert.match(advice, /reload|try again/i);
      assert.ok(page.isSynced || page.isStale, `a current plain page was refused: ${advice}`);
    }
  }

  /** Start a request without waiting for its answer. The network may lose it. */
  async submit(page, request) {
    const loss = this.pick(LOSSES);
    if (loss) {
      this.note(`  lost ${loss}`);
      page.network.loseNext(loss);
      page.isStale = true;
    }
    page.hasStopped = false;
    page.witness.hasAsked = true;
    page.changeMetadata(this.#draws);
    request().catch(this.#fail);
    await sleep(0); // Each action of a user is a separate task.
  }

  /** Return a tab's page. A plain page supports one request at a time, so its user stops the response first. */
  async prepare(tab) {
    const page = this.tabs[tab];
    if (page.isSynced) return page;
    await eventually(async () => {
      if (page.isBusy) await this.stopHangingAnswer();
      assert.ok(!page.isBusy && !page.isResuming);
    });
    return page;
  }

  async stopHangingAnswer() {
    const answer = this.#hangingAnswer;
    this.#hangingAnswer = undefined;
    if (answer) await stopResponse(this.options.id, answer);
  }

  // Actions

  async reload(tab) {
    this.tabs[tab]?.close();
    const isSynced = this.pick([true, true, false]);
    const hasQueue = this.pick([true, false]) && isSynced && this.options.version === 7;
    const transport = isSynced ? this.options.transport : "default";
    const preparation = isSynced ? this.pick(Object.keys(PREPARATIONS)) : "default";
    const init = { experimental_queue: hasQueue, prepareSendMessagesRequest: PREPARATIONS[preparation] };
    const page = new Tab({ ...this.options, transport, user: this.users[tab], isSynced, ...init });
    if (isSynced) page.metadataChange = this.pick(Object.keys(METADATA_CHANGES));
    this.note(`  ${preparation} requests`);
    this.note(`  ${page.metadataChange} metadata`);
    this.tabs[tab] = page;
    this.allPages.push(page);
    page.network.deliver = (messages, forward) =>
      this.write((before) => this.deliver(page, tab, messages, forward, before));
    const start = this.pick(STARTS);
    this.note(`  ${isSynced ? "synchronized" : "plain"} page starts ${start}`, `in tab ${tab}, queue: ${hasQueue}`);
    if (isSynced) {
      await this.startSynced(page, tab, start);
    } else if (start === "after the load") {
      await page.load();
      page.isResuming = true;
      page.chat.resumeStream().then(() => {
        page.isResuming = false;
      });
    } else {
      page.isStale = true;
      await this.send(tab);
    }
  }

  async startSynced(page, tab, start) {
    if (start === "before the load") await this.send(tab);
    page.connect();
    if (start === "during the load") {
      const history = page.network.holdResponses("history");
      await history.reached;
      await this.send(tab);
      sleep(this.pick([0, 300])).then(history.release);
    } else if (start === "after a failed load") {
      page.network.interceptOnce("history", () => new Response(NETWORK_ERROR, { status: 503 }));
      await eventually(() => assert.ok(page.errors.length > 0));
      if (this.pick([true, true, false])) await this.send(tab);
    } else if (start === "after the load") {
      await eventually(() => assert.equal(page.connection, "connected"));
    }
  }

  async send(tab, text = this.nextText()) {
    const page = await this.prepare(tab);
    page.witness.targetIds = [];
    page.typed.add(text);
    page.hasRegenerated = false;
    await this.submit(page, () => page.send(text));
    this.note(page.queue.length > 0 ? "  queued" : "  typed", text);
  }

  async sendTwice(tab) {
    await this.send(tab);
    await this.send(tab);
  }

  async sendInBothTabs() {
    await Promise.all([this.send(0), this.send(1)]);
  }

  /** Send a question once the other tab's request for a long answer has had its outcome. */
  async sendDuringAnswer(tab) {
    const other = this.tabs[1 - tab];
    await this.send(1 - tab, `text hangs ${this.#draws++}`);
    await eventually(() => assert.ok(!other.isBusy || this.#hangingAnswer));
    await this.send(tab);
  }

  sendRefused(tab) {
    return this.send(tab, `text refused ${this.#draws++}`);
  }

  async retry(tab) {
    const page = await this.prepare(tab);
    if (isQuestion(page.chat.lastMessage) && page.isSynced && this.pick([true, false])) {
      page.recordChange(page.chat.messages);
      page.hasRegenerated = true;
      await this.submit(page, () => page.chat.sendMessage());
    } else {
      await this.regenerateMessage(page, page.chat.lastMessage);
    }
  }

  async edit(tab) {
    const text = this.nextText();
    const page = await this.prepare(tab);
    const { messages } = page.chat;
    const target = this.pick(messages.filter(isQuestion));
    if (!target) return;
    page.recordChange(messages.slice(0, messages.indexOf(target)));
    page.witness.targetIds = [target.id];
    await this.submit(page, () => page.chat.sendMessage({ text, messageId: target.id }));
  }

  async regenerate(tab) {
    const page = await this.prepare(tab);
    await this.regenerateMessage(page, this.pick(page.chat.messages));
  }

  async regenerateMessage(page, target) {
    const { messages } = page.chat;
    const kept = messages.slice(0, messages.indexOf(target) + (isQuestion(target) ? 1 : 0));
    if (!isQuestion(kept.at(-1))) return;
    const messageId = this.pick([true, false]) && target === messages.at(-1) ? undefined : target.id;
    page.recordChange(kept);
    page.hasRegenerated = true;
    page.witness.targetIds = [kept.at(-1).id, target.id];
    await this.submit(page, () => page.chat.regenerate({ messageId }));
  }

  async setMessages(tab) {
    const page = await this.prepare(tab);
    const change = this.pick(CHANGES);
    const messages = this.change(change, page);
    this.note(`  ${change}`, messages.map(textOf).join(", "));
    page.recordChange(messages);
    page.isStale = true;
    page.chat.messages = messages;
    await sleep(this.pick([0, 0, 150]));
    const canRegenerate = page.chat.messages.slice(-2).some(isQuestion);
    if (this.pick([true, false]) && canRegenerate) await this.regenerateMessage(page, page.chat.lastMessage);
    else await this.send(tab);
  }

  change(change, { chat: { messages }, branches }) {
    const target = this.pick(messages);
    const replace = (role, text) =>
      messages.map((old) => (old === target && old.role === role ? withText(old, text) : old));
    switch (change) {
      case "truncate":
        return messages.slice(0, messages.indexOf(target));
      case "remove":
        return messages.filter((message) => message !== target);
      case "rewrite":
        return replace("user", this.nextText());
      case "forge":
        return replace("assistant", "forged");
      case "clear":
        return [];
      case "switchBranch":
        return this.pick(branches) ?? messages;
    }
  }

  async stop(tab) {
    const page = this.tabs[tab];
    const { chat } = page;
    page.hasStopped = true;
    if (page.isSynced) await chat.stop();
    else if (statusOf(chat.messages)) await stopResponse(chat.id, chat.lastMessage);
  }

  async approve(tab) {
    const approved = this.pick([true, false]);
    const page = await this.prepare(tab);
    page.witness.targetIds = [];
    if (!page.pendingApproval) return;
    page.witness.decidedIds.add(page.pendingApproval);
    if (page.metadataChange !== "edited") page.changeMetadata();
    await page.approve(approved);
  }

  /** Remove or rewrite a question. The test's route replaces all messages, so it needs an answer that has ended. */
  updateFromBackend() {
    const { id } = this.options;
    return this.write(async (before) => {
      const target = this.pick(before.filter(isQuestion));
      if (!target) return;
      if (statusOf(before) === "streaming") await stopResponse(id, before.at(-1));
      const replacement = this.pick([[], [withText(target, question(this.#draws))]]);
      // The backend's decision also applies to the versions from before an edit.
      const earlierVersions = (await removedMessages(id)).filter((message) => message.id === target.id);
      for (const message of [target, ...earlierVersions]) this.moderated.add(versionOf(message));
      if (replacement.length === 0) this.revokedIds.add(target.id);
      await updateMessages(id, (await storedMessages(id)).toSpliced(before.indexOf(target), 1, ...replacement));
      for (const page of this.allPages) page.isStale = true;
    });
  }

  goOffline(tab) {
    const page = this.tabs[tab];
    page.isStale = true;
    page.network.disconnect();
    sleep(this.pick([0, 300, 1500])).then(() => {
      if (this.tabs.includes(page)) page.network.restore();
    });
  }

  // Checks

  async settle() {
    for (const page of this.tabs) page.network.restore();
    const stored = await eventually(async () => {
      const lastWrite = this.#lastWrite;
      await lastWrite;
      await this.stopHangingAnswer();
      const areIdle = () =>
        this.tabs.every((page) => (page.isSynced ? page.isWatching : !page.isBusy && !page.isResuming));
      assert.ok(areIdle(), "a page is still busy");
      const messages = await storedMessages(this.options.id);
      assert.notEqual(statusOf(messages), "streaming");
      const fresh = await assertFreshLoadShows(this.options, messages);
      for (const page of this.tabs) {
        if (page.isSynced) this.assertStatusIsTrue(page, messages, fresh.chat.error?.message);
        else if (!page.isStale) page.assertShows(messages);
      }
      assert.ok(areIdle() && lastWrite === this.#lastWrite, "the chat is still changing");
      return messages;
    });
    const expected = [...this.storedTexts];
    const recoverable = [...stored, ...(await removedMessages(this.options.id))].map(textOf);
    for (const text of expected) assert.ok(recoverable.includes(text), `"${text}" cannot be recovered`);
    for (const message of stored) {
      const asked = this.prompts.get(message.metadata?.responseId);
      if (asked) assertAnswers(message, asked);
    }
  }

  /** Return whether the text of an error says that a request was not stored. */
  isRequestFailure(text) {
    const hasTwoUsers = this.users[0] !== this.users[1];
    return [NETWORK_ERROR, REFUSAL].includes(text) || (hasTwoUsers && BUSY.test(text));
  }

  /** Check that a synchronized page equals a fresh one, or has an error that explains the difference. */
  assertStatusIsTrue(page, stored, freshError) {
    const error = page.chat.error?.message;
    assert.equal(page.chat.status, error ? "error" : "ready");
    for (const text of page.errors) {
      assert.ok(this.isRequestFailure(text) || CONFLICT.test(text) || ANSWER_FAILURE.test(text), text);
    }
    const visible = [...page.texts, ...page.queue.map(textOf)];
    for (const text of page.typed) {
      const isAccountedFor = this.storedTexts.has(text) || visible.includes(text) || page.refused.has(text);
      assert.ok(isAccountedFor, `"${text}" has disappeared`);
    }
    if (this.isRequestFailure(error)) {
      if (page.hasRegenerated) return;
      assert.notDeepEqual(
        page.comparable(page.chat.messages),
        page.comparable(stored),
        "the page has an error, but nothing to send",
      );
      return;
    }
    if (CONFLICT.test(error)) {
      const hasFailed = page.errors.some((text) => this.isRequestFailure(text));
      assert.ok(page.hasConflicted || hasFailed, "the page reports a conflict, but all its requests have succeeded");
      return;
    }
    // The error of an undone regeneration is not stored, so only the pages that have shown it have it.
    const isUndone = this.#replacedMessage && this.#replacedMessage.id === stored.at(-1)?.id;
    const showsUndoneError = isUndone && ANSWER_FAILURE.test(error);
    if (!showsUndoneError) assert.equal(error, freshError);
    const hasPendingTool = page.chat.lastMessage?.parts.some(({ state }) => state === "input-available");
    const waitsForMember = hasPendingTool && this.isForeign(stored.at(-1), page);
    // The AI SDK holds its queue after a stop or a failure, and while it waits for the user.
    const mayHoldQueue = page.hasStopped || page.pendingApproval || waitsForMember || error;
    if (page.queue.length > 0) return assert.ok(mayHoldQueue, "the queue is stuck");
    page.assertShows(page.hasStopped ? withUnsentToolAnswers(stored, page) : stored);
    // The user has asked to replace a restored answer, so its tools do not start by themselves.
    const mayHoldTool = page.hasStopped || waitsForMember || showsUndoneError;
    assert.ok(mayHoldTool || !hasPendingTool, "a client tool was not executed");
    count("comparisons of a synchronized page");
  }

  /** Check that no earlier event prevents a synchronized page from sending a new message. */
  async assertChatContinues(page) {
    if (!page.isSynced || page.queue.length > 0) return;
    // If the backend has not yet seen a message that it refuses, the first attempt fails.
    // The answer takes several requests, during which the other tab only watches.
    for (const text of ["repeated_tool ends 1000", "repeated_tool ends 1001"]) {
      this.note("last message", text);
      page.hasStopped = false;
      page.witness.hasAsked = true;
      await page.send(text);
      if (page.queue.length > 0) await page.chat.experimental_sendQueuedMessageNow(page.queue[0].id);
      await this.settle();
      if (this.storedTexts.has(text)) return;
    }
    assert.fail("the page cannot send a message");
  }
}

/** Add the tool answers that a page gave just before its own stop. The page sends them with its next request. */
function withUnsentToolAnswers(messages, page) {
  if (statusOf(messages) !== "finished") return messages;
  const last = messages.at(-1);
  const isPending = ({ state }) => ["input-available", "approval-requested"].includes(state);
  const parts = last.parts.map((part, index) => (isPending(part) ? page.chat.lastMessage.parts[index] : part));
  return messages.with(-1, { ...last, parts });
}

process.on("exit", () => console.log(JSON.stringify(counts)));
await runAndExit(
  config.seeds.map((seed) => new Sequence(seed)),
  CONCURRENCY,
);
