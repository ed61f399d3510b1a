// Runs the scenarios of a group concurrently, each with its own chat. `config.only` selects scenarios by name.
import assert from "node:assert/strict";
import { eventually } from "./eventually.mjs";
import { NETWORK_ERROR } from "./network.mjs";
import { assertFreshLoadShows, Page, TOOL_OUTPUT } from "./page.mjs";
import {
  assertStored,
  callBackend,
  completeAnswer,
  config,
  importTexts,
  newChatId,
  question,
  runAndExit,
  statusOf,
  stopResponse,
  storedMessages,
  textOf,
  turn,
  turns,
  updateMessages,
  withText,
} from "./support.mjs";

const VERSIONS = [{ version: 6 }, { version: 7 }];
const LATEST = [{ version: 7 }];
const withTransports = (transports) =>
  VERSIONS.flatMap((variant) => transports.map((transport) => ({ ...variant, transport })));
const PLAIN_VARIANTS = withTransports(config.transports);
const SYNCED_VARIANTS = withTransports(["default", "direct"]);
const NO_STORE = { "cache-control": "no-store" };
const respondWith = (status) => () => new Response(`scripted status ${status}`, { status, headers: NO_STORE });
const tests = [];

/** The pages of one chat. */
class Tabs {
  pages = [];

  constructor(variant) {
    this.id = newChatId(variant.version);
    this.options = { ...variant, id: this.id };
  }

  plain(options) {
    const page = new Page({ ...this.options, ...options });
    this.pages.push(page);
    return page;
  }

  /** Open a synchronized page. Its first request starts after the caller's next `await`. */
  synced(options) {
    return this.plain({ ...options, isSynced: true }).connect();
  }

  /** Open a synchronized page that is not notified of changes. */
  unnotified() {
    const page = this.synced();
    page.network.holdRequests("changes");
    return page.waitUntilWatching();
  }

  async sendElsewhere(text) {
    const page = await this.plain().load();
    await page.send(text);
  }

  waitForStatus(status) {
    return eventually(async () => assert.equal(statusOf(await storedMessages(this.id)), status));
  }
}

/** Add a test for each variant. A scenario that affects the whole process needs its own group. */
function scenario(name, variants, run, group = "concurrent") {
  if (group !== config.group || !name.match(config.only)) return;
  for (const variant of variants) {
    const tabs = new Tabs(variant);
    tests.push({
      name: `${name} ${JSON.stringify(variant)}`,
      run: () => run(tabs),
      describe: () => tabs.pages.map((page) => page.describe()).join("\n"),
      close() {
        for (const page of tabs.pages) page.close();
      },
    });
  }
}

// The longest scenarios start first.

scenario("a direct read outlives its token", LATEST, async (tabs) => {
  // The server allows 10 more seconds for clock skew.
  const page = tabs.synced({ transport: "direct", tokenTtlS: 1 });
  await page.send("text lasts 0");
  await page.waitForTexts(turn("text lasts 0"));
  assert.deepEqual(page.errors, []);
  assert.ok(page.tokenCount > 1);
});

scenario("a page reconnects when an answer is silent", LATEST, async (tabs) => {
  const page = tabs.synced();
  page.network.holdChunks("text-end");
  await page.send(question(0));
  assert.match(page.chat.error.message, /silent for 13000 ms/);
  await page.waitForTexts(turns(0));
  assert.deepEqual(page.connections, ["loading", "connected", "reconnecting", "connected"]);
});

scenario("a message fails after five failed loads", VERSIONS, async (tabs) => {
  await importTexts(tabs.id, turns(0));
  const page = tabs.synced();
  page.network.intercept("history", respondWith(503));
  await page.send(question(1));
  assert.deepEqual(page.network.requests.slice(0, 5), Array(5).fill("history"));
  page.network.restore();
  await page.waitUntilWatching();
  assert.deepEqual(page.texts, [...turns(0), question(1)]);
  assert.equal(page.chat.error.statusCode, 503);
  await assertStored(tabs.id, turns(0));
  await page.chat.regenerate();
  await page.waitForTexts(turns(0, 1));
});

// Plain pages

for (const name of config.recordings) {
  scenario(`a page shows the provider stream ${name}`, VERSIONS, async (tabs) => {
    const page = tabs.plain({ isPassive: true });
    await page.send(`${name} ends 0`);
    const stored = await storedMessages(tabs.id);
    page.assertShows(stored);
    await assertFreshLoadShows(tabs.options, stored);
  });
}

scenario("a plain page sends, edits, regenerates and continues after failures", PLAIN_VARIANTS, async (tabs) => {
  const page = tabs.plain();
  const { chat } = page;
  await page.send(question(0));
  await page.send(question(1));
  await chat.regenerate();
  await page.waitForTexts(turns(0, 1));
  await chat.regenerate({ messageId: chat.messages[1].id });
  await page.waitForTexts(turns(0));
  await chat.sendMessage({ text: "text fails 2", messageId: chat.messages[0].id });
  page.network.loseNext("response");
  await page.send(question(3));
  await tabs.waitForStatus("finished");
  await page.send(question(4));
  const [failed, , ...later] = (await storedMessages(tabs.id)).map(textOf);
  assert.deepEqual([failed, ...later], ["text fails 2", ...turns(3, 4)]);
});

scenario("a plain page cannot remove turns by omitting them", VERSIONS, async (tabs) => {
  const stale = tabs.plain();
  await stale.send(question(0));
  await tabs.sendElsewhere(question(1));
  for (const page of [stale, tabs.plain()]) {
    await page.send(question(2));
    assert.match(page.chat.error.message, /reload/i);
    await assertStored(tabs.id, turns(0, 1));
  }
});

scenario("a resume delivers a change that follows the history", PLAIN_VARIANTS, async (tabs) => {
  const open = () => tabs.plain({ isPassive: true }).load();
  const sender = await open();
  const { chat } = sender;
  async function check(request, replaced = []) {
    const early = await open();
    const late = await open();
    const sent = request();
    await eventually(async () => assert.notDeepEqual(await storedMessages(chat.id), early.chat.messages));
    const halfway = await open();
    await Promise.all([sent, early.chat.resumeStream()]);
    for (const page of [halfway, late]) await page.chat.resumeStream();
    const stored = await storedMessages(chat.id);
    for (const page of [sender, halfway]) page.assertShows(stored);
    // A stream cannot remove a message from a page.
    for (const page of [early, late]) page.assertShows(stored.toSpliced(-1, 0, ...replaced));
    return [early, halfway, late].flatMap((page) => page.executedCalls);
  }
  await sender.send("client_tool slow 0");
  await chat.addToolOutput({ toolCallId: sender.executedCalls[0], output: 1 });
  assert.deepEqual(await check(chat.sendMessage), []);
  await sender.send("approved_tool slow 0");
  await sender.approve();
  assert.deepEqual(await check(chat.sendMessage), []);
  await check(chat.regenerate, (await storedMessages(chat.id)).slice(-1));
});

scenario("an approval keeps a question that the page has missed", PLAIN_VARIANTS, async (tabs) => {
  const page = await tabs.plain({ isPassive: true }).load();
  await tabs.sendElsewhere("approved_tool ends 0");
  await page.chat.resumeStream();
  await page.approve();
  await page.chat.sendMessage();
  await assertStored(tabs.id, turn("approved_tool ends 0"));
});

scenario("an approval keeps an edit that the page has missed", PLAIN_VARIANTS, async (tabs) => {
  const { chat } = tabs.plain();
  await chat.sendMessage({ text: question(0) });
  const page = await tabs.plain({ isPassive: true }).load();
  await chat.sendMessage({ text: "approved_tool ends 1", messageId: chat.messages[0].id });
  await page.chat.resumeStream();
  await page.approve();
  await page.chat.sendMessage();
  await assertStored(tabs.id, turn("approved_tool ends 1"));
});

scenario("a stopped tool call does not start a continuation", PLAIN_VARIANTS, async (tabs) => {
  const page = tabs.plain();
  const sent = page.send("client_tool hangs 0");
  await eventually(() => assert.ok(page.chat.lastMessage.parts.some((part) => part.toolCallId)));
  await stopResponse(tabs.id, page.chat.lastMessage);
  await sent;
  await (await tabs.plain().load()).chat.resumeStream();
  assert.equal(statusOf(await storedMessages(tabs.id)), "stopped");
});

// The connection

scenario("a failed first load is an error until a retry succeeds", VERSIONS, async (tabs) => {
  await importTexts(tabs.id, turns(0));
  const page = tabs.synced();
  page.network.intercept("history", respondWith(503));
  await eventually(() => assert.equal(page.chat.error?.message, "scripted status 503"));
  assert.equal(page.connection, "loading");
  page.network.restore();
  await page.waitForTexts(turns(0));
  assert.deepEqual(page.connections, ["loading", "connected"]);
});

scenario("a page catches up after an outage", VERSIONS, async (tabs) => {
  const page = await tabs.synced().waitUntilWatching();
  page.network.disconnect();
  await tabs.sendElsewhere(question(0));
  page.network.restore();
  await page.waitForTexts(turns(0));
  assert.deepEqual(page.connections, ["loading", "connected", "reconnecting", "connected"]);
  assert.deepEqual(page.errors, []);
});

for (const status of [401, 403, 404]) {
  scenario(`a page is denied while it gets status ${status}`, LATEST, async (tabs) => {
    const page = await tabs.synced().waitUntilWatching();
    page.network.intercept("history", respondWith(status));
    await importTexts(tabs.id, turns(0));
    await eventually(() => assert.equal(page.connection, "denied"));
    page.network.restore();
    await page.waitForTexts(turns(0));
    assert.equal(page.connection, "connected");
  });
}

scenario("a disconnected page leaves its answer running", SYNCED_VARIANTS, async (tabs) => {
  const page = tabs.synced();
  await eventually(() => assert.equal(page.connection, "connected"));
  const sent = page.send("text hangs 0");
  page.disconnect();
  await sent;
  const reader = tabs.synced();
  await reader.waitForFirstWords();
  reader.disconnect();
  await eventually(() => assert.ok(!reader.isBusy));
  assert.equal(statusOf(await storedMessages(tabs.id)), "streaming");
  await reader.connect().waitForFirstWords();
  await reader.chat.stop();
  await tabs.waitForStatus("stopped");
});

scenario("a turn downloads only what has changed", VERSIONS, async (tabs) => {
  const history = Array.from({ length: 40 }, (_, index) => `${index} `.padEnd(4000, "x"));
  await importTexts(tabs.id, history);
  const historyBytes = JSON.stringify(await storedMessages(tabs.id)).length;
  const pages = [tabs.synced(), tabs.synced()];
  async function assertDownloads(texts, maxBytes) {
    for (const page of pages) {
      await page.waitForTexts([...history, ...texts]);
      await page.waitUntilWatching();
      assert.ok(page.network.downloadedBytes < maxBytes, `${page.network.downloadedBytes} bytes`);
      page.network.downloadedBytes = 0;
    }
  }
  await assertDownloads([], historyBytes * 1.2);
  await pages[0].send(question(0));
  await assertDownloads(turns(0), 10_000);
  await pages[1].chat.sendMessage({ text: question(1), messageId: pages[1].chat.messages.at(-2).id });
  await assertDownloads(turns(1), 10_000);
});

// Changes that a page has missed

scenario("a message waits for the first load", SYNCED_VARIANTS, async (tabs) => {
  await importTexts(tabs.id, turns(0, 1));
  const page = tabs.synced();
  const history = page.network.holdResponses("history");
  page.send(question(2));
  await history.reached;
  assert.deepEqual([page.chat.status, page.connection, page.texts], ["submitted", "loading", [question(2)]]);
  assert.deepEqual(page.network.requests, ["history"]);
  history.release();
  await page.waitForTexts(turns(0, 1, 2));
  assert.deepEqual(page.errors, []);
});

scenario("a message follows the history in a chat that is not connected", VERSIONS, async (tabs) => {
  await importTexts(tabs.id, turns(0));
  const page = tabs.plain({ isSynced: true });
  await page.send("client_tool ends 1");
  await page.waitForTexts([...turns(0), ...turn("client_tool ends 1")]);
});

scenario("a message follows a missed change", VERSIONS, async (tabs) => {
  const page = await tabs.unnotified();
  await tabs.sendElsewhere(question(0));
  await page.send(question(1));
  await page.waitForTexts(turns(0, 1));
  assert.deepEqual(page.errors, []);
});

scenario("simultaneous messages are all stored", SYNCED_VARIANTS, async (tabs) => {
  const pages = await Promise.all([0, 1, 2].map(() => tabs.synced().waitUntilWatching()));
  await Promise.all(pages.map((page, index) => page.send(question(index))));
  const stored = await storedMessages(tabs.id);
  const questions = stored.filter(({ role }) => role === "user").map(textOf);
  assert.deepEqual(questions.sort(), [0, 1, 2].map(question));
  for (const page of pages) await page.waitForTexts(stored.map(textOf));
});

const REWRITES = {
  "an edit": (chat) => chat.sendMessage({ text: question(1), messageId: chat.messages[0].id }),
  "a regeneration": (chat) => chat.regenerate({ messageId: chat.messages[1].id }),
  "a removal": (chat) => {
    chat.messages = chat.messages.slice(2, 3);
    return chat.regenerate();
  },
};
for (const [name, rewrite] of Object.entries(REWRITES)) {
  scenario(`${name} after a missed change must be repeated`, VERSIONS, async (tabs) => {
    await importTexts(tabs.id, turns(0, 1));
    const page = await tabs.unnotified();
    await tabs.sendElsewhere(question(2));
    await rewrite(page.chat);
    await page.waitUntilWatching();
    assert.match(page.chat.error.message, /try again/);
    assert.deepEqual(page.texts, turns(0, 1, 2));
    await assertStored(tabs.id, turns(0, 1, 2));
    await rewrite(page.chat);
    await page.waitForTexts(turns(name === "a regeneration" ? 0 : 1));
  });
}

scenario("an approval after a missed turn fails, and the chat continues", VERSIONS, async (tabs) => {
  await tabs.sendElsewhere("approved_tool ends 0");
  const page = await tabs.unnotified();
  await tabs.sendElsewhere(question(1));
  await page.approve();
  await eventually(() => assert.match(page.chat.error.message, /try again/));
  page.network.loseNext("request");
  await page.send(question(2));
  await page.chat.sendMessage();
  await page.waitForTexts(["approved_tool ends 0", "", ...turns(1, 2)]);
});

scenario("an automatic request keeps a missed backend update", VERSIONS, async (tabs) => {
  await importTexts(tabs.id, turns(0));
  await tabs.sendElsewhere("approved_tool ends 1");
  const page = await tabs.unnotified();
  await updateMessages(tabs.id, (await storedMessages(tabs.id)).slice(2));
  await page.approve();
  await page.waitForTexts(turn("approved_tool ends 1"));
});

scenario("a page shows a turn that starts between its load and its resume", SYNCED_VARIANTS, async (tabs) => {
  const sender = tabs.plain();
  await sender.send("approved_tool ends 0");
  const page = tabs.synced();
  const resume = page.network.holdRequests("stream");
  await resume.reached;
  sender.send("text hangs 1");
  await sender.waitForFirstWords();
  resume.release();
  await page.waitForFirstWords();
  assert.deepEqual(page.texts, sender.texts);
  await stopResponse(tabs.id, sender.chat.lastMessage);
});

scenario("pages follow backend updates", SYNCED_VARIANTS, async (tabs) => {
  const synced = tabs.synced();
  await updateMessages(tabs.id, [withText({ id: "greeting", role: "assistant" }, "Hello")]);
  await synced.waitForTexts(["Hello"]);
  const plain = await tabs.plain().load();
  await plain.chat.resumeStream();
  await plain.send(question(0));
  const [greeting, flagged] = await storedMessages(tabs.id);
  await updateMessages(tabs.id, [greeting, withText(flagged, "[removed]")]);
  await plain.send(question(1));
  assert.match(plain.chat.error.message, /removed or replaced/);
  await synced.waitForTexts(["Hello", "[removed]"]);
  await synced.send(question(2));
  await synced.waitForTexts(["Hello", "[removed]", ...turns(2)]);
});

scenario("a local change stays until it is stored or the chat changes", VERSIONS, async (tabs) => {
  await importTexts(tabs.id, turns(0));
  const page = tabs.synced();
  await page.send(question(1));
  page.chat.messages = page.chat.messages.slice(0, 2);
  await page.waitUntilWatching();
  await page.send(question(2));
  await page.waitForTexts(turns(0, 2));
  page.chat.messages = [];
  await tabs.sendElsewhere(question(3));
  await page.waitForTexts(turns(0, 2, 3));
});

// Tools

for (const approved of [true, false]) {
  scenario(`every tab shows a tool call that was ${approved ? "approved" : "denied"}`, VERSIONS, async (tabs) => {
    const pages = [tabs.synced(), tabs.synced()];
    await pages[0].send("approved_tool ends 0");
    await eventually(() => assert.ok(pages[1].pendingApproval));
    await pages[1].approve(approved);
    for (const page of pages) await page.waitForTexts(turn("approved_tool ends 0"));
    const call = pages[0].chat.lastMessage.parts.find((part) => part.toolCallId);
    assert.equal(call.state, approved ? "output-available" : "output-denied");
  });
}

scenario("tabs that execute the same tool show one continuation", SYNCED_VARIANTS, async (tabs) => {
  await tabs.plain({ isPassive: true }).send("client_tool ends 0");
  const pages = [tabs.synced(), tabs.synced()];
  const sends = pages.map((page) => page.network.holdRequests("send"));
  for (const send of sends) await send.reached;
  for (const send of sends) send.release();
  for (const page of pages) {
    await page.waitForTexts(turn("client_tool ends 0"));
    assert.deepEqual(page.errors, []);
  }
});

scenario("a lost tool result is sent again when a change clears its error", VERSIONS, async (tabs) => {
  await importTexts(tabs.id, turns(0));
  await (await tabs.plain({ isPassive: true }).load()).send("client_tool ends 1");
  const page = tabs.synced();
  page.network.loseNext("request");
  await eventually(() => assert.equal(page.chat.error.message, NETWORK_ERROR));
  await updateMessages(tabs.id, (await storedMessages(tabs.id)).slice(2));
  await page.waitForTexts(turn("client_tool ends 1"));
});

scenario("late chunks of a replaced answer do not reach the page", VERSIONS, async (tabs) => {
  const page = tabs.synced();
  const earlier = page.network.holdChunks("text-start");
  const replaced = page.send(question(0));
  await earlier.reached;
  const latest = page.network.holdChunks("tool-input-available");
  page.chat.sendMessage({ text: "client_tool ends 1", messageId: page.chat.messages[0].id });
  await latest.reached;
  earlier.release();
  await replaced;
  assert.ok(page.isBusy);
  latest.release();
  await page.waitForTexts(turn("client_tool ends 1"));
});

scenario("a message does not wait for a slow resume", VERSIONS, async (tabs) => {
  const sender = tabs.plain();
  sender.send("text hangs 0");
  await sender.waitForFirstWords();
  const page = tabs.synced();
  await page.network.holdResponses("stream").reached;
  await page.send("client_tool ends 1");
  await page.waitForTexts(["text hangs 0", "Answer to ", ...turn("client_tool ends 1")]);
});

// Failures

scenario("a lost request is sent again by a retry or by the next message", VERSIONS, async (tabs) => {
  const page = tabs.synced();
  page.network.loseNext("request");
  await page.send(question(0));
  await page.waitUntilWatching();
  assert.deepEqual([page.chat.error.message, page.texts], [NETWORK_ERROR, [question(0)]]);
  await page.chat.regenerate();
  page.network.loseNext("request");
  await page.send(question(1));
  await page.send(question(2));
  await page.waitForTexts([...turns(0), question(1), ...turns(2)]);
});

scenario("the answer to a request whose response was lost replaces the error", SYNCED_VARIANTS, async (tabs) => {
  const page = tabs.synced();
  page.network.loseNext("response");
  await page.send("text slow 0");
  assert.equal(page.chat.error.message, NETWORK_ERROR);
  await page.waitForTexts(turn("text slow 0"));
});

scenario("a refused message can be retried, and a new message discards it", VERSIONS, async (tabs) => {
  const page = tabs.synced();
  page.network.interceptOnce("send", respondWith(422));
  await page.send(question(0));
  await page.waitUntilWatching();
  assert.equal(page.chat.error.statusCode, 422);
  await page.chat.regenerate();
  page.network.interceptOnce("send", respondWith(413));
  await page.send(question(1));
  await page.send(question(2));
  await page.waitForTexts(turns(0, 2));
  page.network.interceptOnce("send", respondWith(413));
  await page.chat.sendMessage({ text: question(3), messageId: page.chat.messages[0].id });
  await page.send(question(4));
  await page.waitForTexts(turns(0, 2, 4));
});

for (const status of [401, 408, 429, 503]) {
  scenario(`a new message keeps one that has failed with status ${status}`, LATEST, async (tabs) => {
    const page = tabs.synced();
    page.network.interceptOnce("send", respondWith(status));
    await page.send(question(0));
    await page.send(question(1));
    await page.waitForTexts([question(0), ...turns(1)]);
  });
}

scenario("a failed edit becomes a new question when the chat changes", LATEST, async (tabs) => {
  await importTexts(tabs.id, turns(0));
  const page = await tabs.synced().waitUntilWatching();
  page.network.loseNext("request");
  await page.chat.sendMessage({ text: question(1), messageId: page.chat.messages[0].id });
  await tabs.sendElsewhere(question(2));
  await eventually(() => assert.deepEqual(page.texts, [...turns(0, 2), question(1)]));
  await page.chat.regenerate();
  await page.waitForTexts(turns(0, 2, 1));
});

scenario("a recovered answer sends its tool result, even after a failed approval", VERSIONS, async (tabs) => {
  const page = tabs.synced();
  await page.send("approved_tool ends 0");
  page.network.loseNext("request");
  await page.approve();
  await eventually(() => assert.ok(page.chat.error));
  const end = page.network.holdChunks("finish-step");
  page.send("client_tool ends 1");
  await eventually(() => assert.ok(page.chat.lastMessage.parts.some(({ output }) => output === TOOL_OUTPUT)));
  await tabs.waitForStatus("finished");
  const shownTypes = new Set();
  page.onRender = (messages) => {
    for (const { type } of messages.at(-1).parts) shownTypes.add(type);
  };
  await end.reached;
  end.fail();
  await page.waitForTexts(["approved_tool ends 0", "", ...turn("client_tool ends 1")]);
  assert.ok(!shownTypes.has("tool-approved_tool"), "the page has shown the parts of another answer");
});

scenario("a recovered answer clears the network error", VERSIONS, async (tabs) => {
  const page = tabs.synced();
  const sent = page.send("text hangs 0");
  await page.waitForFirstWords();
  page.network.disconnect();
  await sent;
  assert.deepEqual([page.chat.error.message, page.connection], [NETWORK_ERROR, "reconnecting"]);
  page.network.restore();
  await page.waitForFirstWords();
  assert.equal(page.chat.error, undefined);
  await stopResponse(tabs.id, page.chat.lastMessage);
  await page.waitForTexts(["text hangs 0", "Answer to "]);
});

scenario("queued messages continue after a recovered answer", LATEST, async (tabs) => {
  const page = tabs.synced({ experimental_queue: true });
  page.onRender = () => {
    if (page.texts.at(-1) !== "Answer to ") return;
    page.onRender = () => {};
    page.network.disconnect();
    page.network.restore();
  };
  for (const text of ["text slow 0", question(1), question(2)]) page.send(text);
  await page.waitForTexts([...turn("text slow 0"), ...turns(1, 2)]);
});

scenario("queued messages continue after a turn that the page has missed", LATEST, async (tabs) => {
  const page = tabs.synced({ experimental_queue: true });
  for (const text of ["text hangs 0", question(2)]) page.send(text);
  await page.waitForFirstWords();
  page.network.disconnect();
  await tabs.sendElsewhere(question(1));
  page.network.restore();
  await page.waitForTexts(["text hangs 0", "Answer to ", ...turns(1, 2)]);
});

scenario("queued messages wait after a stop", LATEST, async (tabs) => {
  const page = tabs.synced({ experimental_queue: true });
  for (const text of ["text hangs 0", question(1)]) page.send(text);
  await page.waitForFirstWords();
  await page.chat.stop();
  await page.waitUntilWatching();
  assert.deepEqual(page.queue.map(textOf), [question(1)]);
});

scenario("every tab reports a failed answer once, until the next turn", SYNCED_VARIANTS, async (tabs) => {
  const offline = await tabs.synced().waitUntilWatching();
  offline.network.disconnect();
  const sender = tabs.synced();
  await sender.send("text errs 0");
  const { message } = sender.chat.error;
  assert.match(message, /scripted failure/);
  offline.network.restore();
  const pages = [sender, offline, tabs.synced()];
  for (const page of pages) {
    await page.waitUntilWatching();
    assert.equal(page.chat.error?.message, message);
  }
  await sender.send(question(1));
  for (const page of pages) {
    await page.waitForTexts(sender.texts);
    assert.deepEqual(page.errors, [message]);
  }
});

scenario("a failed answer is still an error after a backend update", LATEST, async (tabs) => {
  await importTexts(tabs.id, turns(0));
  const page = tabs.synced();
  await page.send("text fails 1");
  await updateMessages(tabs.id, (await storedMessages(tabs.id)).slice(2));
  const fresh = await assertFreshLoadShows(tabs.options, await storedMessages(tabs.id));
  await eventually(() => assert.equal(page.chat.error.message, fresh.chat.error.message));
});

for (const owner of ["its own", "another tab's"]) {
  scenario(`a page keeps an unsent question when ${owner} answer ends`, VERSIONS, async (tabs) => {
    const page = tabs.synced();
    const { chat } = page;
    const sender = owner === "its own" ? page : tabs.plain();
    sender.send("text hangs 0");
    await page.waitForFirstWords();
    page.network.loseNext("request");
    await page.send(question(1));
    await stopResponse(chat.id, chat.messages[1]);
    await eventually(() => assert.equal(chat.messages[1].metadata.responseStatus, "stopped"));
    const [first, ...rest] = await storedMessages(chat.id);
    await updateMessages(chat.id, [withText(first, "edited"), ...rest]);
    await eventually(() => assert.deepEqual(page.texts, ["edited", "Answer to ", question(1)]));
    assert.equal(chat.error?.message, NETWORK_ERROR);
    await chat.regenerate();
    await page.waitForTexts(["edited", "Answer to ", ...turns(1)]);
  });
}

for (const remover of ["another tab", "the backend"]) {
  scenario(`${remover} removes a question whose response was lost`, VERSIONS, async (tabs) => {
    await importTexts(tabs.id, turns(0));
    const page = await tabs.synced().waitUntilWatching();
    const firstTurn = page.chat.messages;
    // The page never loads a history that has the question.
    const history = page.network.holdRequests("history");
    page.network.loseNext("response");
    await page.send(question(1));
    if (remover === "the backend") {
      await updateMessages(tabs.id, firstTurn);
    } else {
      const other = await tabs.plain().load();
      await other.chat.regenerate({ messageId: firstTurn[1].id });
    }
    history.release();
    await page.waitForTexts(turns(0));
    await page.send(question(2));
    await page.waitForTexts(turns(0, 2));
  });
}

// Stop

scenario("a stop before the response stops the answer", SYNCED_VARIANTS, async (tabs) => {
  const page = tabs.synced();
  const send = page.network.holdRequests("send");
  page.send("text hangs 0");
  await send.reached;
  await page.chat.stop();
  assert.equal(page.chat.status, "ready");
  send.release();
  await tabs.waitForStatus("stopped");
  await page.waitForTexts((await storedMessages(tabs.id)).map(textOf));
});

scenario("an offline page delivers its stop later", SYNCED_VARIANTS, async (tabs) => {
  const page = tabs.synced();
  page.send("text hangs 0");
  await page.waitForFirstWords();
  page.network.disconnect();
  await page.chat.stop();
  await eventually(() => assert.ok(page.network.count("stop") > 0));
  assert.equal(statusOf(await storedMessages(tabs.id)), "streaming");
  page.network.restore();
  await tabs.waitForStatus("stopped");
  await page.waitForTexts(["text hangs 0", "Answer to "]);
});

scenario("a stop keeps a tool result for the next request", VERSIONS, async (tabs) => {
  const storedCall = async () => (await storedMessages(tabs.id))[1].parts.find((part) => part.toolCallId);
  const page = tabs.synced({
    async onToolCall({ toolCall: { toolCallId } }) {
      await tabs.waitForStatus("finished");
      page.chat.addToolOutput({ toolCallId, output: TOOL_OUTPUT });
      page.chat.stop();
    },
  });
  await page.send("client_tool ends 0");
  await page.waitUntilWatching();
  assert.equal(page.chat.lastMessage.parts.find((part) => part.toolCallId).output, TOOL_OUTPUT);
  assert.equal((await storedCall()).state, "input-available");
  await page.send(question(1));
  assert.equal((await storedCall()).output, TOOL_OUTPUT);
});

scenario("a request uploads only what has changed", LATEST, async (tabs) => {
  await importTexts(tabs.id, turns(...Array(200).keys()));
  const [page, other] = [tabs.synced(), tabs.synced()];
  const photo = { type: "file", mediaType: "image/jpeg", url: `data:image/jpeg;base64,${"A".repeat(3_000_000)}` };
  for (const sender of [other, page]) {
    await sender.chat.sendMessage({ parts: [{ type: "text", text: question(200) }, photo] });
  }
  page.network.maxUploadBytes = 0;
  await page.chat.regenerate();
  await page.send(question(201));
  await page.chat.sendMessage({ text: question(202), messageId: page.chat.messages.at(-2).id });
  await page.send("approved_tool ends 0");
  await page.approve();
  await page.waitForTexts([...turns(...Array(201).keys(), 200, 202), ...turn("approved_tool ends 0")]);
  assert.ok(page.network.maxUploadBytes < 1000, `${page.network.maxUploadBytes} bytes`);
});

// Several members

scenario("a member runs no tool of another member's answer, but can approve one", VERSIONS, async (tabs) => {
  const ann = tabs.synced();
  const bob = await tabs.synced({ user: "bob" }).waitUntilWatching();
  await ann.send("repeated_tool ends 0");
  await eventually(() => assert.ok(bob.pendingApproval && bob.isWatching));
  assert.equal(bob.network.count("send"), 0);
  await bob.approve();
  for (const page of [ann, bob]) await page.waitForTexts(turn("repeated_tool ends 0"));
  assert.deepEqual([bob.executedCalls, bob.errors, ann.errors], [[], [], []]);
});

for (const user of ["ann", "bob"]) {
  scenario(`an unsent question does not hold back the approval of ${user}`, VERSIONS, async (tabs) => {
    const page = await tabs.synced({ user }).waitUntilWatching();
    await tabs.plain({ user: "ann" }).send("approved_tool ends 0");
    await eventually(() => assert.ok(page.pendingApproval && page.isWatching));
    const id = page.pendingApproval;
    page.network.interceptOnce("send", respondWith(503));
    await page.send(question(1));
    await page.chat.addToolApprovalResponse({ id, approved: true });
    await eventually(() => assert.deepEqual(page.texts, [...turn("approved_tool ends 0"), question(1)]));
    assert.equal(page.chat.error.statusCode, 503);
    await page.chat.regenerate();
    await page.waitForTexts([...turn("approved_tool ends 0"), ...turns(1)]);
  });
}

/** Wait until a page follows the response that runs an approved tool. Then stop that response. */
async function followAndStopTool(tabs, page) {
  await tabs.waitForStatus("streaming");
  await eventually(() =>
    assert.deepEqual([statusOf(page.chat.messages), page.chat.status], ["streaming", "streaming"]),
  );
  await page.chat.stop();
  await tabs.waitForStatus("stopped");
  await page.waitForTexts(["approved_tool hangs_in_tool 0", ""]);
}

scenario("a page follows its running tool after the response to the approval was lost", VERSIONS, async (tabs) => {
  const page = tabs.synced();
  await page.send("approved_tool hangs_in_tool 0");
  await page.waitUntilWatching();
  page.network.loseNext("response");
  await page.approve();
  await followAndStopTool(tabs, page);
  assert.deepEqual(page.errors, [NETWORK_ERROR]);
});

/** Return a page whose decision reaches the backend while the tool runs that Ann has approved in another page. */
async function decideSecond(tabs, user, approved) {
  const first = tabs.synced();
  await first.send("approved_tool hangs_in_tool 0");
  const second = await tabs.synced({ user }).waitUntilWatching();
  const send = second.network.holdRequests("send");
  await second.approve(approved);
  await send.reached;
  await first.approve();
  await tabs.waitForStatus("streaming");
  send.release();
  return second;
}

for (const user of ["ann", "bob"]) {
  scenario(`a second approval by ${user} follows the running tool`, VERSIONS, async (tabs) => {
    const page = await decideSecond(tabs, user, true);
    await followAndStopTool(tabs, page);
    assert.deepEqual(page.errors, []);
  });

  scenario(`a denial of a running tool by ${user} fails`, VERSIONS, async (tabs) => {
    const page = await decideSecond(tabs, user, false);
    await eventually(() => assert.match(page.chat.error.message, /changed in another tab/));
  });
}

scenario("a question waits for another member's answer", VERSIONS, async (tabs) => {
  const ann = tabs.synced();
  const bob = tabs.synced({ user: "bob" });
  ann.send("text hangs 0");
  await bob.waitForFirstWords();
  const poll = bob.network.holdResponses("history");
  bob.send(question(1));
  await poll.reached;
  assert.deepEqual([bob.chat.status, statusOf(await storedMessages(tabs.id))], ["submitted", "streaming"]);
  poll.release();
  await ann.chat.stop();
  for (const page of [ann, bob]) await page.waitForTexts(["text hangs 0", "Answer to ", ...turns(1)]);
  assert.deepEqual(bob.errors, []);
});

for (const user of ["ann", "bob"]) {
  for (const text of ["text hangs 0", "approved_tool ends 0"]) {
    scenario(`the queue of ${user} does not create a chat that was deleted during "${text}"`, LATEST, async (tabs) => {
      const page = tabs.synced({ user, experimental_queue: true });
      tabs.plain({ user: "ann" }).send(text);
      const isStreaming = () => page.chat.status === "streaming" && page.texts.at(-1) === "Answer to ";
      await eventually(() => assert.ok(isStreaming() || (page.pendingApproval && page.isWatching)));
      for (const number of [1, 2]) page.send(question(number));
      await eventually(() => assert.equal(page.queue.length, 2));
      await callBackend(`/api/chat/${tabs.id}`, { method: "DELETE" });
      await eventually(() => assert.ok(page.queue.length < 2 && page.isWatching));
      await assertStored(tabs.id, []);
      assert.deepEqual([page.texts, page.chat.error.message], [[question(1)], "The chat was deleted."]);
      page.send(question(3));
      await page.waitForTexts([question(1), ...turns(2, 3)]);
    });
  }
}

scenario("a message resumes a stopped queue after a deletion", LATEST, async (tabs) => {
  const page = tabs.synced({ experimental_queue: true });
  for (const text of ["text hangs 0", question(1)]) page.send(text);
  await page.waitForFirstWords();
  await page.chat.stop();
  await page.waitUntilWatching();
  await callBackend(`/api/chat/${tabs.id}`, { method: "DELETE" });
  await eventually(() => assert.deepEqual(page.texts, []));
  page.send(question(2));
  await page.waitForTexts(turns(1, 2));
});

// Recovery

/** Return a page that shows its answer as running, although the response has failed. */
async function missFailure(tabs) {
  const page = tabs.synced();
  page.network.interceptOnce("send", async (forward) => {
    const response = await forward();
    const events = (await response.text()).split(/(?<=\n\n)/);
    const count = events.findIndex((event) => event.includes("text-delta")) + 1;
    const start = (body) => body.enqueue(Buffer.from(events.slice(0, count).join("")));
    return new Response(new ReadableStream({ start }), response);
  });
  page.send("text fails_once 0");
  await page.waitForFirstWords();
  return page;
}

scenario("a late Stop ends the attempt that is running", VERSIONS, async (tabs) => {
  const page = await missFailure(tabs);
  const completing = completeAnswer(tabs.id, page.chat.messages[0].id);
  await tabs.waitForStatus("streaming");
  await page.chat.stop();
  assert.equal(await completing, "stopped");
});

async function waitUntilStopped(page) {
  const state = () => [statusOf(page.chat.messages), page.chat.status, page.isWatching];
  await eventually(() => assert.deepEqual(state(), ["stopped", "ready", true]));
}

scenario("a late Stop prevents the next attempt", VERSIONS, async (tabs) => {
  const page = await missFailure(tabs);
  await page.chat.stop();
  await waitUntilStopped(page);
  assert.equal(await completeAnswer(tabs.id, page.chat.messages[0].id), "stopped");
});

async function assertFollowsContinuation(page) {
  await eventually(() => assert.deepEqual([page.texts[1], page.chat.status], ["Answer to Answer to ", "streaming"]));
  assert.equal(page.network.count("stop"), 1);
}

for (const [name, user] of [["the same page"], ["another tab", "ann"]]) {
  scenario(`a late Stop does not end a Continue by ${name}`, LATEST, async (tabs) => {
    const page = await missFailure(tabs);
    await page.chat.stop();
    await waitUntilStopped(page);
    const sender = user ? await tabs.synced({ user }).waitUntilWatching() : page;
    sender.chat.sendMessage();
    await assertFollowsContinuation(page);
  });
}

scenario("a late Stop does not end another member's Continue that overtakes it", LATEST, async (tabs) => {
  const page = await missFailure(tabs);
  const stopping = page.network.holdRequests("stop");
  await page.chat.stop();
  const bob = await tabs.synced({ user: "bob" }).waitUntilWatching();
  bob.chat.sendMessage();
  await tabs.waitForStatus("streaming");
  stopping.release();
  await assertFollowsContinuation(page);
});

/** Return a page whose user has clicked Stop while it displayed the failure of its answer. */
async function stopDisplayedFailure(tabs) {
  await missFailure(tabs);
  const page = await tabs.synced().waitUntilWatching();
  assert.equal(page.chat.status, "error");
  await page.chat.stop();
  await waitUntilStopped(page);
  return page;
}

scenario("a Stop during a displayed failure clears the error in every tab", VERSIONS, async (tabs) => {
  await missFailure(tabs);
  const pages = [await tabs.synced().waitUntilWatching(), await tabs.synced().waitUntilWatching()];
  await pages[0].chat.stop();
  for (const page of pages) await waitUntilStopped(page);
});

scenario("a Continue can overtake the reply to a Stop during a displayed failure", LATEST, async (tabs) => {
  await missFailure(tabs);
  const page = await tabs.synced().waitUntilWatching();
  page.network.interceptOnce("stop", async (forward) => {
    const response = await forward();
    page.chat.sendMessage();
    return response;
  });
  await page.chat.stop();
  await assertFollowsContinuation(page);
});

for (const [name, user] of [["the same page"], ["another tab", "ann"]]) {
  scenario(`a Stop during a displayed failure does not end a Continue by ${name}`, LATEST, async (tabs) => {
    const page = await stopDisplayedFailure(tabs);
    const sender = user ? await tabs.synced({ user }).waitUntilWatching() : page;
    sender.chat.sendMessage();
    await assertFollowsContinuation(page);
  });
}

scenario("Continue sends a question again whose request has failed", VERSIONS, async (tabs) => {
  const page = tabs.synced();
  await page.send(question(0));
  page.network.loseNext("request");
  await page.send(question(1));
  await page.chat.sendMessage();
  await page.waitForTexts(turns(0, 1));
});

// Scenarios that run alone

async function killBackend(tabs) {
  const survivor = config.backends.pop();
  const pages = [tabs.synced(), tabs.synced()];
  pages[0].send("text hangs 0");
  for (const page of pages) await page.waitForFirstWords();
  process.kill(config.firstBackendPid, "SIGKILL");
  config.backends = [survivor];
  await tabs.waitForStatus("failed");
  const fresh = await tabs.synced().waitUntilWatching();
  for (const page of pages) await eventually(() => assert.equal(page.chat.error.message, fresh.chat.error.message));
  await pages[1].send(question(1));
  for (const page of pages) await page.waitForTexts(["text hangs 0", "Answer to ", ...turns(1)]);
}
scenario("pages recover from a killed backend", LATEST, killBackend, "kill");

await runAndExit(tests);
