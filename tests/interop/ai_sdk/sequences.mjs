// Runs random sequences of user actions in two tabs. A seed fixes the choices, but not the interleaving.
import assert from "node:assert/strict";
import { createHash } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";
import {
  assertFreshLoadShows,
  config,
  eventually,
  newChatId,
  Page,
  removedMessages,
  statusOf,
  stopResponse,
  storedMessages,
  textOf,
  withText,
} from "./page.mjs";

const ACTIONS = ["send", "send", "sendInBothTabs", "edit", "regenerate", "stop", "approve", "reload", "settle"];
ACTIONS.push("setMessages", "setMessages", "setMessages");
const CHANGES = ["truncate", "remove", "rewrite", "forge", "clear", "switchBranch", "switchBranch"];
const LOSSES = [undefined, undefined, undefined, undefined, "request", "response"];
const ENDINGS = ["ends", "ends", "ends", "ends", "slow", "slow", "slow", "hangs", "hangs", "fails", "dies"];
const EXPECTED_ERROR = /scripted|The answer was interrupted|changed in another tab|newest message/;
const QUESTION_TEXT = /^\w+ \w+ \d+$/;
const ACTION_COUNT = 8;
const counts = {};
const count = (name) => (counts[name] = (counts[name] ?? 0) + 1);
const questions = (messages) => messages.filter((message) => message.role === "user");
const questionTexts = (messages) => questions(messages).map(textOf);

class Sequence {
  trace = [];
  tabs = [];
  allPages = [];
  /** The requests that the backend has accepted. */
  accepted = [];
  /** Whether an answer may follow another question than its own. */
  isRearranged = false;
  draws = 0;

  constructor(seed) {
    this.seed = seed;
    this.mode = this.pick(["stock", "stock", "synced", "synced", "direct"]);
    const version = this.pick([6, 7]);
    this.options = {
      id: `${newChatId(version)}-sequence-${seed}`,
      version,
      model: this.pick(config.models),
      transport: this.mode === "direct" ? "direct" : "default",
    };
    for (const name of [this.mode, this.options.model]) count(name);
  }

  pick(items) {
    return items[
      createHash("sha256")
        .update(`${this.seed} ${this.draws++}`)
        .digest()
        .readUInt32BE() % items.length
    ];
  }

  nextText() {
    return `${this.pick(config.kinds)} ${this.pick(ENDINGS)} ${this.draws}`;
  }

  async run() {
    for (const tab of [0, 1]) await this.reload(tab);
    await this.send(0);
    let tab = 0;
    for (let step = 0; step < ACTION_COUNT; step++) {
      await sleep(this.pick([0, 0, 30, 200]));
      tab = this.pick([tab, tab, 1 - tab]);
      const drawn = this.pick(ACTIONS);
      const action = this.pick([true, false]) && this.tabs[tab].pendingApproval ? "approve" : drawn;
      this.trace.push(`${action} in tab ${tab}`);
      if (this.tabs.some((page) => page.isBusy)) count("actions during a response");
      await this[action](tab);
    }
    await this.settle();
  }

  async reload(tab) {
    this.tabs[tab]?.close();
    const page = (this.tabs[tab] = new Page(this.options));
    this.allPages.push(page);
    page.branches = [];
    page.onSent = ({ body: { messages, messageId, trigger }, status, prompt, startedAt }) => {
      const last = messages.at(-1);
      page.hasContinuedEarlierMessage = trigger === "submit-message" && ![undefined, last.id].includes(messageId);
      const isContinuation = last.role === "assistant" && trigger === "submit-message";
      if (status === 200 && isContinuation && lacksLastQuestion(messages, prompt)) {
        // Such a request must leave the questions of the previous one, which `settle` therefore expects.
        count("continuations without their question");
        page.isStale = true;
      } else if (status === 200) {
        this.accepted.push({ page, messages, prompt, startedAt, endedAt: performance.now() });
      }
      this.trace.push(
        `  ${status ?? "lost"} in tab ${tab} for ${last.role === "user" ? textOf(last) : "a continuation"}`,
      );
      count(`${status ?? "lost"} for ${last.role} messages`);
      // A stock page learns of another tab's change, or recovers from a broken connection, only when it reloads.
      for (const other of this.tabs) other.isStale ||= other !== page && status === 200;
      page.isStale ||= status === 409 || textOf(questions(messages).at(-1))?.includes("dies");
      if (last.role === "user" || trigger === "regenerate-message") page.reportStatus(status);
    };
    if (this.mode === "stock") page.resumed = (await page.load()).chat.resumeStream().then(() => delete page.resumed);
    else page.sync();
  }

  /** Return a tab's page. A stock page supports one request at a time, so its user stops the response first. */
  async prepare(tab) {
    const page = this.tabs[tab];
    if (this.mode !== "stock") return page;
    await eventually(async () => {
      if (page.isBusy) await this.stop(tab);
      assert.ok(!page.isBusy && !page.resumed);
    });
    return page;
  }

  /** Make a request, and retry it as a user would if it is lost or refused. */
  async submit(tab, request) {
    const page = this.tabs[tab];
    const attempt = (send) =>
      new Promise((resolve, reject) => {
        page.reportStatus = resolve;
        send().catch(reject);
      });
    const loss = (page.nextLoss = this.pick(LOSSES));
    if (loss) this.trace.push(`  the network loses the next ${loss} of tab ${tab}`);
    let status = await attempt(request);
    let hasFailed = status !== 200 || (loss && !page.nextLoss);
    page.nextLoss = undefined;
    for (let delayMs = 100; hasFailed; delayMs *= 2) {
      const mayConflict = this.mode !== "stock" || page.hasContinuedEarlierMessage;
      assert.ok([undefined, 200].includes(status) || (status === 409 && mayConflict), `status ${status}`);
      await sleep(delayMs);
      const retries = [() => page.chat.regenerate(), () => page.chat.sendMessage()];
      if (page.chat.lastMessage?.role !== "user") {
        // Either `syncChat` has loaded a newer conversation, or an answer in flight has followed the unsent change.
        const stored = await storedMessages(page.chat.id);
        if (this.mode === "stock" || questionTexts(page.chat.messages).join() === questionTexts(stored).join()) return;
        retries.pop();
      } else if (this.mode === "stock" && page.hasContinuedEarlierMessage) {
        retries.pop(); // Each `sendMessage()` would name that message again.
      }
      count("retries");
      status = await attempt(this.pick(retries));
      hasFailed = status !== 200;
    }
  }

  async send(tab) {
    const text = this.nextText();
    const { chat } = await this.prepare(tab);
    await this.submit(tab, () => chat.sendMessage({ parts: [{ type: "text", text }] }));
  }

  async sendInBothTabs() {
    await Promise.all([this.send(0), this.send(1)]);
  }

  edit(tab) {
    return this.rewind(tab, this.nextText());
  }

  regenerate(tab) {
    return this.rewind(tab);
  }

  async rewind(tab, text) {
    const { chat, branches, isReceiving } = await this.prepare(tab);
    this.isRearranged ||= isReceiving; // The AI SDK adds the answer in flight to whatever the page has by then.
    const target = this.pick(text ? questions(chat.messages) : chat.messages);
    const messageId = this.pick([true, false]) && !text && target === chat.lastMessage ? undefined : target?.id;
    const previous = chat.messages[chat.messages.indexOf(target) - 1];
    if (!target || (target.role === "assistant" && previous?.role !== "user")) return;
    branches.push(chat.messages);
    count(text ? "edits" : "regenerations");
    await this.submit(tab, () => (text ? chat.sendMessage({ text, messageId }) : chat.regenerate({ messageId })));
  }

  async setMessages(tab) {
    const page = await this.prepare(tab);
    const { chat, branches } = page;
    this.isRearranged ||= page.isReceiving;
    branches.push(chat.messages);
    for (let remaining = this.pick([1, 1, 2]); remaining > 0; remaining--) {
      const change = this.pick(CHANGES);
      this.trace.push(`  ${change}`);
      count(change);
      // A stock page keeps a forged or outdated copy of an assistant message until it reloads.
      if (["forge", "switchBranch"].includes(change)) page.isStale = true;
      chat.messages = this.change(change, chat.messages, branches);
    }
    await sleep(this.pick([0, 0, 150]));
    const canRegenerate = questions(chat.messages.slice(-2)).length > 0;
    if (canRegenerate && this.pick([true, false])) await this.submit(tab, () => chat.regenerate());
    else await this.send(tab);
  }

  change(change, messages, branches) {
    const target = this.pick(messages);
    const replace = (role, text) =>
      messages.map((old) => (old === target && old.role === role ? withText(old, text) : old));
    if (["remove", "rewrite"].includes(change)) this.isRearranged = true;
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
        return this.pick(branches);
    }
  }

  async stop(tab) {
    const page = this.tabs[tab];
    const { chat } = page;
    if (statusOf(chat.messages) === "streaming") count("stops");
    if (this.mode !== "stock") {
      const { isReceiving } = page;
      await chat.stop();
      if (isReceiving) page.stoppedId = chat.lastMessage?.metadata?.responseId;
    } else if (statusOf(chat.messages)) {
      await stopResponse(chat.id, chat.lastMessage);
    }
  }

  async approve(tab) {
    const approved = this.pick([true, false]);
    const page = this.tabs[tab];
    if (!page.pendingApproval || page.isBusy || page.resumed) return;
    await page.chat.addToolApprovalResponse({ id: page.pendingApproval, approved });
    count("approvals");
  }

  async settle() {
    const { id } = this.options;
    const current = () => this.tabs.filter((page) => this.mode !== "stock" || !page.isStale);
    const stored = await eventually(async () => {
      const messages = await storedMessages(id);
      const hangs = textOf(questions(messages).at(-1)).includes("hangs");
      if (statusOf(messages) === "streaming" && hangs) await stopResponse(id, messages.at(-1));
      assert.notEqual(statusOf(messages), "streaming");
      assert.ok(!this.tabs.some((page) => page.isBusy), "a page is still busy");
      for (const page of current()) page.assertShows(withUnsentResult(messages, page));
      await assertFreshLoadShows(this.options, messages);
      return messages;
    });
    for (const _ of current()) count(`comparisons of open ${this.mode} pages`);
    const requests = [...this.accepted];
    const everything = [...stored, ...(await removedMessages(id))];
    for (const request of requests) {
      assertPromptMatchesPage(request, everything);
      this.assertNothingIsLost(request, stored, everything);
      this.isRearranged ||= request.messages.some(({ role }, index) => role !== (index % 2 ? "assistant" : "user"));
    }
    // Of overlapping requests, any can be the last one that was stored.
    const newest = requests.filter(({ endedAt }) => !requests.some(({ startedAt }) => startedAt > endedAt));
    const conversations = newest.map(({ messages }) => questionTexts(messages).join());
    assert.ok(
      conversations.includes(questionTexts(stored).join()),
      `${questionTexts(stored)} was not the last request`,
    );
    for (const [index, message] of stored.entries()) {
      const question = this.isRearranged ? undefined : textOf(stored[index - 1]);
      if (message.role === "assistant") assertAnswers(message, question);
    }
    for (const error of this.allPages.flatMap((page) => page.errors)) assert.match(error, EXPECTED_ERROR);
  }

  /** Check that a request's questions are recoverable, and that no synced page has removed one without showing it. */
  assertNothingIsLost({ messages }, stored, everything) {
    for (const question of questions(messages)) {
      assert.ok(questionTexts(everything).includes(textOf(question)), `${textOf(question)} is lost`);
      const hasQuestion = (list) => list.some(({ id }) => id === question.id);
      if (this.mode === "stock" || hasQuestion(stored)) continue;
      const removers = this.accepted.filter((request) => !hasQuestion(request.messages));
      assert.ok(
        removers.some(({ page }) => page.shownIds.has(question.id)),
        `${textOf(question)} was never shown`,
      );
    }
  }
}

function lacksLastQuestion(messages, prompt) {
  const question = prompt.findLast(({ text }) => QUESTION_TEXT.test(text));
  if (question === undefined) return false;
  return textOf(messages.find(({ id }) => id === question.id)) !== question.text;
}

/** Add the result of a tool that a page ran just before its own stop. The page sends it with its next request. */
function withUnsentResult(messages, page) {
  const last = messages.at(-1);
  if (statusOf(messages) !== "finished" || last.metadata.responseId !== page.stoppedId) return messages;
  const parts = last.parts.map((part) => {
    const hasRun = part.type === "tool-client_tool" && page.executedCalls.includes(part.toolCallId);
    return hasRun && part.state === "input-available" ? { ...part, state: "output-available", output: -7 } : part;
  });
  return messages.with(-1, { ...last, parts });
}

/** Check that the model has received the page's messages in the page's order, with the stored answers. */
function assertPromptMatchesPage({ messages, prompt }, everything) {
  const received = new Map(prompt.map(({ id, text }) => [id, text]));
  // An answer without content is omitted.
  const expected = messages.filter((message) => received.has(message.id) || !["", "forged"].includes(textOf(message)));
  assert.deepEqual(
    prompt.map(({ id }) => id),
    expected.map(({ id }) => id),
  );
  for (const message of expected) {
    const text = received.get(message.id);
    if (message.role === "user") {
      assert.equal(text, textOf(message));
      continue;
    }
    // The store can have more of an answer than the page.
    const difference = `the prompt has "${text}" for ${message.id}, but the page has ${JSON.stringify(messages)}`;
    assert.ok(textOf(message) === "forged" || text.startsWith(textOf(message)), difference);
    assert.ok(
      everything.some((stored) => stored.id === message.id && textOf(stored).startsWith(text)),
      text,
    );
  }
  count("comparisons of a prompt");
}

/** Check that no text or tool call of an answer is lost or duplicated. The question may be unknown. */
function assertAnswers({ parts, metadata }, question) {
  const text = parts.map((part) => part.text ?? "").join("");
  const calls = parts.filter((part) => part.toolCallId);
  assert.ok(/^(Answer to (\w+ \w+ \d+)?)?$/.test(text) && calls.length <= 1, JSON.stringify(parts));
  if (!question) return;
  assert.ok(`Answer to ${question}`.startsWith(text), JSON.stringify(parts));
  if (metadata.responseStatus !== "finished") return;
  assert.equal(calls.length, question.includes("_tool") ? 1 : 0);
  if (text || calls.length === 0) assert.equal(text, `Answer to ${question}`);
}

let failures = 0;
async function work() {
  while (config.seeds.length > 0 && failures < 5) {
    const sequence = new Sequence(config.seeds.shift());
    const timeout = sleep(120_000).then(() => assert.fail("an action did not end"));
    await Promise.race([sequence.run(), timeout]).catch((error) => {
      failures++;
      for (const { chat } of sequence.tabs) sequence.trace.push(`a tab is ${chat.status}: ${chat.error?.message}`);
      console.log("FAILED", sequence.mode, sequence.options, `\n${sequence.trace.join("\n")}\n${error.stack}`);
    });
    for (const page of sequence.tabs) page.close();
  }
}
await Promise.all(Array.from({ length: 10 }, work));
console.log(counts);
process.exit(failures ? 1 : 0);
