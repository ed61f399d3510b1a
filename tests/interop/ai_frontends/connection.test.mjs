// The first load, the status and the downloads of a page with `chatConnection`, and pages of several members.
// Usage: node connection.test.mjs CLUSTER_URL
import assert from "node:assert/strict";
import { test } from "node:test";
import { Cluster } from "durable-streams-cluster/server";
import { Application, callStatesOf, question, textOf, url, waitForApproval, waitForText } from "./application.mjs";
import { eventually } from "./eventually.mjs";
import { generate } from "./model.mjs";

const FAILURE = "The answer was interrupted.";
const NOT_SENT = "Your message was not sent, because another member's answer had not finished. Send it again.";

/** A network that a test can disconnect. An outage also loses the replies that are in flight. */
class Network {
  isOnline = true;
  /** Whether an outage begins after the backend has received the next request. */
  losesNextReply = false;
  failureCount = 0;
  postCount = 0;
  downloadedBytes = 0;

  send = async ({ method }, send) => {
    if (method === "POST") this.postCount++;
    const response = this.isOnline && (await send());
    if (method === "POST" && this.losesNextReply) {
      this.losesNextReply = false;
      this.isOnline = false;
    }
    if (!this.isOnline) {
      this.failureCount++;
      throw new TypeError("offline");
    }
    const { byteLength } = await response.clone().arrayBuffer();
    this.downloadedBytes += byteLength;
    return response;
  };

  async reconnectAfterFailure() {
    await eventually(() => assert.ok(this.failureCount > 0));
    this.isOnline = true;
  }
}

test("questions wait for a first load that fails, and land after the history", async (t) => {
  const app = new Application(t);
  const texts = await app.seed(2);
  const network = new Network();
  network.isOnline = false;
  const page = app.createPage({ network: network.send });
  page.sendMessage("first text");
  page.sendMessage("queued text");
  await network.reconnectAfterFailure();
  assert.deepEqual([page.getConnectionStatus(), network.postCount], ["connecting", 0]);
  await waitForText([page], [...texts, "first text", "An answer", "queued text", "An answer"]);
  assert.equal(page.getError(), undefined);
});

for (const isStopped of [false, true]) {
  test(`a question stops waiting after ${isStopped ? "a stop" : "five failed loads"}, and can be retried`, async (t) => {
    const app = new Application(t);
    const texts = await app.seed(1);
    const network = new Network();
    network.isOnline = false;
    const page = app.createPage({ network: network.send });
    const sent = page.sendMessage("text");
    await eventually(() => assert.ok(network.failureCount > 0));
    if (isStopped) await page.stopResponse();
    await sent;
    assert.equal(page.currentError()?.message, isStopped ? undefined : "offline");
    network.isOnline = true;
    await waitForText([page], [...texts, "text"]);
    assert.equal(network.postCount, 0);
    await page.reload();
    await waitForText([page], [...texts, "text", "An answer"]);
  });
}

for (const [behavior, answer] of Object.entries({ text: "An answer", "text-hangs": "An " })) {
  test(`an unsent question outlasts another tab's turn (${behavior}), and its retry keeps that turn`, async (t) => {
    const app = new Application(t);
    const failures = [new Response(null, { status: 503 })];
    const page = await app.open("chat", {}, async ({ body }, send) => (body && failures.pop()) || send());
    await page.sendMessage("my text");
    const other = await app.open();
    other.sendMessage(behavior);
    const shown = behavior === "text" ? [behavior, answer, "my text"] : [behavior, "my text", answer];
    await eventually(() => assert.deepEqual(textOf(page.getMessages()), shown));
    assert.equal(page.currentError().status, 503);
    await page.reload();
    await waitForText([page, other], [behavior, answer, "my text", "An answer"]);
  });
}

for (const moment of ["during", "after"]) {
  test(`a question ${moment} an outage keeps the answer whose regeneration has failed`, async (t) => {
    const app = new Application(t);
    const texts = await app.seed(2);
    const network = new Network();
    const page = await app.open("chat", {}, network.send);
    network.isOnline = false;
    await page.reload();
    if (moment === "during") await page.sendMessage("text");
    network.isOnline = true;
    await waitForText([page], moment === "during" ? [...texts, "text"] : texts);
    assert.equal(page.currentError().message, "offline");
    await (moment === "during" ? page.reload() : page.sendMessage("text"));
    await waitForText([page, await app.open()], [...texts, "text", "An answer"]);
  });
}

for (const count of [3, 1]) {
  test(`all pages show the stored turns and the error if the model fails to regenerate message ${count}`, async (t) => {
    let isOverloaded = false;
    const app = new Application(t, {
      generate: (context) => (isOverloaded ? Promise.reject(new Error("overloaded")) : generate(context)),
      onError() {},
    });
    const texts = await app.seed(2);
    const pages = [await app.open(), await app.open()];
    isOverloaded = true;
    await reloadWith(pages[0], pages[0].getMessages().slice(0, count));
    pages.push(await app.open());
    await eventually(() => {
      for (const page of pages) {
        assert.deepEqual([textOf(page.getMessages()), page.currentError()?.message], [texts, FAILURE]);
      }
    });
    isOverloaded = false;
    await pages[0].sendMessage("text");
    await waitForText(pages, [...texts, "text", "An answer"]);
    for (const page of pages) assert.equal(page.currentError(), undefined);
  });
}

/** Return two pages with three turns, after the backend has undone the first page's regeneration of the second answer. */
async function openUndoneRegeneration(t) {
  const failure = Promise.withResolvers();
  const faults = { model: [failure.promise], network: [] };
  const app = new Application(t, { generate: (context) => faults.model.pop() ?? generate(context), onError() {} });
  const stored = ["first text", "A1", "second text", "A2", "third text", "A3"];
  const toMessage = (text, index) => ({ ...question(`m${index}`, text), role: index % 2 ? "assistant" : "user" });
  await app.chats.updateMessages("chat", () => stored.map(toMessage), app);
  const page = await app.open("chat", {}, async ({ body }, send) => (body && faults.network.pop()) || send());
  const other = await app.open();
  reloadWith(page, page.getMessages().slice(0, 3));
  await eventually(() => assert.deepEqual(textOf(other.getMessages()), stored.slice(0, 3)));
  failure.reject(new Error("overloaded"));
  await waitForRemovable([page, other], stored);
  assert.deepEqual([page.currentError()?.message, other.currentError()?.message], [FAILURE, FAILURE]);
  return { page, other, stored, faults };
}

/** Wait for some texts, and then for a later millisecond, in which a request can remove them. */
async function waitForRemovable(pages, texts) {
  await waitForText(pages, texts);
  const shownAtMs = Date.now();
  await eventually(() => assert.ok(Date.now() > shownAtMs));
}

for (const name of ["page", "other"]) {
  test(`reload repeats an undone regeneration of an earlier answer (${name})`, async (t) => {
    const chat = await openUndoneRegeneration(t);
    await chat[name].reload();
    await waitForText([chat.page, chat.other], [...chat.stored.slice(0, 3), "An answer"]);
    assert.equal(chat[name].currentError(), undefined);
  });
}

test("reload repeats an undone regeneration after its retry has failed", async (t) => {
  const { page, other, stored, faults } = await openUndoneRegeneration(t);
  faults.network.push(new Response(null, { status: 503 }));
  await page.reload();
  await waitForRemovable([page], stored);
  assert.equal(page.currentError().status, 503);
  await page.reload();
  await waitForText([page, other], [...stored.slice(0, 3), "An answer"]);
});

test("reload regenerates the last answer once the chat has changed after an undone regeneration", async (t) => {
  const { page, other, stored } = await openUndoneRegeneration(t);
  await other.sendMessage("text");
  const texts = [...stored, "text", "An answer"];
  await waitForRemovable([page], texts);
  const oldId = page.getMessages().at(-1).id;
  await page.reload();
  await waitForText([page, other], texts);
  assert.notEqual(page.getMessages().at(-1).id, oldId);
});

test("reload sends an edit of the last question after an undone regeneration", async (t) => {
  const { page, other, stored } = await openUndoneRegeneration(t);
  await reloadWith(page, page.getMessages().with(4, question("m4", "edited text")));
  await waitForText([page, other], [...stored.slice(0, 4), "edited text", "An answer"]);
});

test("an edit after a failed regeneration replaces its question", async (t) => {
  const app = new Application(t);
  const texts = await app.seed(2);
  const network = new Network();
  const page = await app.open("chat", {}, network.send);
  network.isOnline = false;
  await page.reload();
  page.setMessagesManually(page.getMessages().slice(0, 2));
  await page.sendMessage("text");
  network.isOnline = true;
  await page.reload();
  await waitForText([page, await app.open()], [...texts.slice(0, 2), "text", "An answer"]);
});

test("a question that overtakes a failing regeneration keeps the answer", async (t) => {
  const app = new Application(t);
  const texts = await app.seed(2);
  const failure = Promise.withResolvers();
  const failures = [failure.promise];
  const page = await app.open("chat", {}, async ({ body }, send) => (body && failures.pop()) || send());
  page.reload();
  await eventually(() => assert.equal(failures.length, 0));
  page.sendMessage("text", undefined, { whenBusy: "interrupt" });
  await eventually(() => assert.equal(textOf(page.getMessages()).at(-1), "text"));
  failure.resolve(new Response(null, { status: 503 }));
  await waitForText([page, await app.open()], [...texts, "text", "An answer"]);
});

/** The changes of the first turn, the texts that they leave, and the question that stays unsent if they fail. */
const FIRST_TURN_CHANGES = {
  regeneration: { texts: ["text"], unsent: [], change: (page) => reloadWith(page, page.getMessages().slice(0, 1)) },
  "edit that keeps its ID": {
    texts: ["edited text"],
    unsent: [],
    change: (page) => reloadWith(page, [question(page.getMessages()[0].id, "edited text")]),
  },
  edit: {
    texts: ["edited text"],
    unsent: ["edited text"],
    change(page) {
      page.setMessagesManually([]);
      return page.sendMessage("edited text");
    },
  },
};

function reloadWith(page, messages) {
  page.setMessagesManually(messages);
  return page.reload();
}

/** Return a page with two turns, and its network. */
async function openTwoTurns(app, network = new Network()) {
  const stored = ["text", "An answer", "second text", "An answer"];
  const toMessage = (text, index) => ({ ...question(`m${index}`, text), role: index % 2 ? "assistant" : "user" });
  await app.chats.updateMessages("chat", () => stored.map(toMessage), app);
  return { stored, network, page: await app.open("chat", {}, network.send) };
}

for (const [name, { change, texts, unsent }] of Object.entries(FIRST_TURN_CHANGES)) {
  test(`a question after a failed ${name} keeps the stored turns`, async (t) => {
    const app = new Application(t);
    const failures = [new Response(null, { status: 503 })];
    const { page, stored } = await openTwoTurns(app, {
      send: async ({ body }, send) => (body && failures.pop()) || send(),
    });
    await change(page);
    assert.equal(page.currentError().status, 503);
    await page.sendMessage("next text");
    await waitForText([page, await app.open()], [...stored, ...unsent, "next text", "An answer"]);
  });

  test(`a question that fails after a failed ${name} keeps the stored turns in its retry`, async (t) => {
    const app = new Application(t);
    const { page, stored, network } = await openTwoTurns(app);
    network.isOnline = false;
    await change(page);
    await page.sendMessage("next text");
    network.isOnline = true;
    await page.reload();
    await waitForText([page, await app.open()], [...stored, ...unsent, "next text", "An answer"]);
  });

  test(`reload repeats a failed ${name} until it succeeds`, async (t) => {
    const app = new Application(t);
    const failures = [503, 429].map((status) => new Response(null, { status }));
    const { page } = await openTwoTurns(app, { send: async ({ body }, send) => (body && failures.pop()) || send() });
    await change(page);
    await page.reload();
    await waitForText([page], texts);
    await page.reload();
    await waitForText([page, await app.open()], [...texts, "An answer"]);
  });

  test(`a question follows the ${name} whose reply was lost in an outage`, async (t) => {
    const app = new Application(t);
    const { page, network } = await openTwoTurns(app);
    network.losesNextReply = true;
    await change(page);
    await eventually(async () => assert.deepEqual(textOf(await app.messages()), [...texts, "An answer"]));
    network.isOnline = true;
    await page.sendMessage("next text");
    await waitForText([page, await app.open()], [...texts, "An answer", "next text", "An answer"]);
  });
}

test("a deletion clears the page, and the next question starts a new chat", async (t) => {
  const app = new Application(t);
  await app.seed(1);
  const page = await app.open();
  await app.request("DELETE", "/chat");
  await eventually(() => assert.deepEqual([page.getMessages(), page.getConnectionStatus()], [[], "error"]));
  assert.deepEqual(await app.list(), []);
  await page.sendMessage("text");
  await waitForText([page], ["text", "An answer"]);
});

test("a page edits a question after its clock was set back", async (t) => {
  const app = new Application(t);
  const texts = await app.seed(2);
  const page = await app.open();
  await page.sendMessage("text");
  const { now } = Date;
  t.mock.method(Date, "now", () => now() - 3_600_000);
  page.setMessagesManually(page.getMessages().slice(0, 2));
  await page.sendMessage("edited text");
  await waitForText([page], [...texts.slice(0, 2), "edited text", "An answer"]);
});

test("a refused first load is reported, and the next question loads again", async (t) => {
  const app = new Application(t);
  const texts = await app.seed(1);
  const headers = { anonymous: "true" };
  const page = app.createPage({ headers });
  await page.sendMessage("refused text");
  assert.deepEqual([page.currentError().status, page.getConnectionStatus()], [401, "error"]);
  delete headers.anonymous;
  await page.reload();
  await waitForText([page], [...texts, "refused text", "An answer"]);
});

test("a history that arrives during onResponse does not count as removed", async (t) => {
  const app = new Application(t);
  const texts = await app.seed(2);
  const onResponse = () => eventually(() => assert.deepEqual(textOf(page.getMessages()), texts));
  const page = app.createPage({ onResponse });
  page.subscribe();
  await page.sendMessage("text");
  assert.deepEqual(textOf(await app.messages()), [...texts, "text", "An answer"]);
});

test("an earlier failure that arrives during onResponse does not outlast the next answer", async (t) => {
  const app = new Application(t);
  await (await app.open()).sendMessage("failure");
  const page = app.createPage({ onResponse: () => eventually(() => assert.ok(page.currentError())) });
  page.subscribe();
  await page.sendMessage("text");
  await waitForText([page], ["failure", "An ", "text", "An answer"]);
  assert.equal(page.currentError(), undefined);
});

test("an interrupting question keeps the answer that its page has not received", async (t) => {
  const app = new Application(t);
  const network = new Network();
  const page = await app.open("chat", {}, (init, send) => (init.body ? send() : network.send(init, send)));
  network.isOnline = false;
  page.sendMessage("first text");
  await eventually(async () => assert.deepEqual(textOf(await app.messages()), ["first text", "An answer"]));
  page.sendMessage("second text", undefined, { whenBusy: "interrupt" });
  await network.reconnectAfterFailure();
  await waitForText([page], ["first text", "An answer", "second text", "An answer"]);
});

test("a question that fails during the first load is shown after the history, and can be retried", async (t) => {
  const app = new Application(t);
  const texts = await app.seed(1);
  const failures = [new Response(null, { status: 503 })];
  const page = app.createPage({ network: async ({ body }, send) => (body && failures.pop()) || send() });
  await page.sendMessage("text");
  await waitForText([page], [...texts, "text"]);
  assert.equal(page.currentError().status, 503);
  await page.reload();
  await waitForText([page], [...texts, "text", "An answer"]);
});

for (const hasOutage of [false, true]) {
  test(`a page recovers the answer after a lost reply ${hasOutage ? "and an outage" : "alone"}`, async (t) => {
    const network = new Network();
    const page = await new Application(t).open("chat", {}, async (init, send) => {
      if (!init.body) return network.send(init, send);
      await send();
      network.isOnline = !hasOutage;
      throw new TypeError("connection reset");
    });
    await page.sendMessage("text");
    assert.equal(page.currentError()?.message, hasOutage ? "connection reset" : undefined);
    network.isOnline = true;
    await waitForText([page], ["text", "An answer"]);
    assert.deepEqual([page.currentError(), page.getStatus()], [undefined, "ready"]);
  });
}

test("a failure is reported live, after an outage and after a reload, until the chat continues", async (t) => {
  const app = new Application(t);
  const network = new Network();
  const pages = [await app.open(), await app.open(), await app.open("chat", {}, network.send)];
  network.isOnline = false;
  await pages[0].sendMessage("failure");
  await network.reconnectAfterFailure();
  pages.push(await app.open());
  await waitForText(pages, ["failure", "An "]);
  for (const page of pages) {
    await eventually(() => assert.deepEqual([page.currentError()?.message, page.getStatus()], [FAILURE, "error"]));
    await eventually(() => assert.equal(page.getMessages().length, 2));
  }
  await pages[0].sendMessage("text");
  await waitForText(pages, ["failure", "An ", "text", "An answer"]);
  for (const page of pages) assert.deepEqual([page.currentError(), page.getStatus()], [undefined, "ready"]);
});

test("a history that has only the changes still reports a failure", async (t) => {
  const app = new Application(t);
  await app.seed(1);
  const { lastResponseId } = await (await app.request("GET", "/chat")).json();
  const page = await app.open();
  await page.sendMessage("failure");
  await eventually(async () => {
    const history = await (await app.request("GET", `/chat?after=${lastResponseId}`)).json();
    assert.deepEqual([history.keep, history.error], [1, FAILURE]);
  });
});

test("pages report a backend that has died between storing a question and its reply", async (t) => {
  async function refuseFinalMessage(target, init) {
    return String(init.body).includes("RUN_ERROR") ? new Response(null, { status: 403 }) : fetch(target, init);
  }
  const app = new Application(t, { cluster: new Cluster({ url, fetch: refuseFinalMessage }), leaseSeconds: 3 });
  const pages = [await app.open(), await app.open()];
  await pages[0].sendMessage("text");
  pages.push(await app.open());
  for (const page of pages) await eventually(() => assert.equal(page.currentError()?.message, FAILURE));
  await waitForText(pages, ["text"]);
});

test("an outage does not end the request, so a queued question keeps waiting", async (t) => {
  const network = new Network();
  const page = await new Application(t).open("chat", {}, (init, send) =>
    init.body ? send() : network.send(init, send),
  );
  network.isOnline = false;
  page.sendMessage("text-hangs");
  page.sendMessage("queued text");
  await eventually(() => assert.ok(network.failureCount > 1));
  network.isOnline = true;
  await eventually(() => assert.deepEqual(textOf(page.getMessages()), ["text-hangs", "An "]));
  assert.deepEqual([page.getIsLoading(), page.getQueue().length], [true, 1]);
});

test("a page continues after its chat was deleted during an outage", async (t) => {
  const app = new Application(t);
  await app.seed(1);
  const network = new Network();
  const page = await app.open("chat", {}, network.send);
  network.isOnline = false;
  await app.request("DELETE", "/chat");
  await network.reconnectAfterFailure();
  await waitForText([page], []);
});

for (const method of ["stopResponse", "stop"]) {
  test(`${method} while offline is delivered later`, async (t) => {
    const app = new Application(t);
    const network = new Network();
    const pages = [await app.open("chat", {}, network.send), await app.open()];
    pages[0].sendMessage("text-hangs");
    await eventually(() => assert.deepEqual(textOf(pages[0].getMessages()), ["text-hangs", "An "]));
    network.isOnline = false;
    pages[0][method]();
    await network.reconnectAfterFailure();
    await waitForText(pages, ["text-hangs", "An "]);
  });
}

test("a stop during onResponse reaches the response of that request, and no later one", async (t) => {
  const app = new Application(t);
  const page = await app.open();
  async function onResponse() {
    const collectedAtMs = Date.now();
    await eventually(() => assert.ok(Date.now() > collectedAtMs));
    await page.stopResponse();
  }
  page.updateOptions({ onResponse });
  page.sendMessage("text-hangs");
  await eventually(async () => assert.ok(!(await app.list())[0].isGenerating && !page.getIsLoading()));
  page.updateOptions({ onResponse() {} });
  await page.sendMessage("text");
  assert.equal(textOf(page.getMessages()).at(-1), "An answer");
});

test("a stop reaches a response whose reply was lost in an outage", async (t) => {
  const app = new Application(t);
  const network = new Network();
  const page = await app.open("chat", {}, (init, send) => {
    const reply = network.send(init, send);
    if (init.body?.includes("text-hangs")) network.isOnline = false;
    return reply;
  });
  await page.sendMessage("text-hangs");
  const stopping = page.stopResponse();
  await network.reconnectAfterFailure();
  await stopping;
  assert.equal((await (await app.request("GET", "/chat")).json()).isPending, false);
});

test("a refused question does not make the next one fail, even before the page has dropped it", async (t) => {
  const app = new Application(t);
  const texts = await app.seed(1);
  const refuse = async ({ body }, send) => (body?.includes("too large") ? new Response(null, { status: 413 }) : send());
  const page = await app.open("chat", {}, refuse);
  await page.sendMessage("too large");
  assert.equal(page.currentError().status, 413);
  await page.sendMessage("text");
  assert.equal(page.getError(), undefined);
  await waitForText([page], [...texts, "text", "An answer"]);
});

test("in a chat of 200 turns, a page downloads the history once, and then only the changes", async (t) => {
  const app = new Application(t);
  const texts = await app.seed(200);
  const networks = [new Network(), new Network()];
  const pages = await Promise.all(networks.map(({ send }) => app.open("chat", {}, send)));
  function assertDownloads(step, maxBytes) {
    for (const network of networks) {
      t.diagnostic(`${step}: ${network.downloadedBytes} bytes`);
      assert.ok(network.downloadedBytes < maxBytes);
      network.downloadedBytes = 0;
    }
  }
  assertDownloads("load", 1.1 * JSON.stringify(texts).length);
  await pages[0].sendMessage("text");
  await waitForText(pages, [...texts, "text", "An answer"]);
  assertDownloads("turn", 15_000);
  pages[0].setMessagesManually(pages[0].getMessages().slice(0, -2));
  await pages[0].sendMessage("edited text");
  await waitForText(pages, [...texts, "edited text", "An answer"]);
  assertDownloads("edit", 15_000);
});

test("TanStack AI's paging fails instead of removing the messages that it omits", async (t) => {
  const app = new Application(t);
  const stored = await app.seed(2);
  const paged = app.createPage({ persistence: true, history: { pageSize: 50 } });
  paged.subscribe();
  for (const text of ["one text", "two text"]) await paged.sendMessage(text);
  assert.match(paged.getError().message, /remove the option "history"/);
  const page = app.createPage({ persistence: true });
  page.subscribe();
  await page.sendMessage("text");
  await waitForText([page], [...stored, "text", "An answer"]);
});

for (const status of [429, 503]) {
  test(`a client tool does not run again after its result has failed with status ${status}`, async (t) => {
    const app = new Application(t);
    let isRefusing = false;
    const page = await app.open("chat", {}, async ({ body }, send) => {
      if (!body) return send();
      if (isRefusing) return new Response(null, { status });
      isRefusing = true;
      return send();
    });
    await page.sendMessage("client_tool");
    // The page returns to the stored messages, in which the call has no result.
    await eventually(() => {
      assert.equal(page.currentError()?.status, status);
      assert.deepEqual(callStatesOf(page.getMessages()), ["input-complete"]);
    });
    isRefusing = false;
    await page.sendMessage("text");
    await waitForText([page], ["client_tool", "text", "An answer"]);
    assert.deepEqual(app.executed, ["client_tool"]);
  });
}

test("a client tool's result does not upload the results of the backend's tools", async (t) => {
  const bodies = [];
  const page = await new Application(t).open("chat", {}, (init, send) => {
    if (init.body) bodies.push(init.body);
    return send();
  });
  await page.sendMessage("server_tool+client_tool");
  await waitForText([page], ["server_tool+client_tool", "An answer"]);
  assert.match(JSON.stringify(page.getMessages()), /Visited/);
  assert.doesNotMatch(bodies.join(), /Visited/);
});

test("a change of metadata removes no message, and another tab does not undo it", async (t) => {
  const app = new Application(t);
  const texts = await app.seed(1);
  const pages = [await app.open(), await app.open()];
  for (const metadata of [{ vote: "up" }, undefined]) {
    pages[0].setMessagesManually(pages[0].getMessages().map((message) => ({ ...message, metadata })));
    for (const page of pages) {
      await page.sendMessage("text");
      texts.push("text", "An answer");
      await waitForText(pages, texts);
      assert.deepEqual((await app.messages())[0].metadata, metadata);
    }
  }
});

/** Replace a page's chat with a question whose call has the ID "call_0", and stop the answer during that call. */
async function replaceWithStoppedCall(page) {
  page.setMessagesManually([question("replacement", "server_tool-hangs")]);
  page.reload();
  await eventually(() => assert.deepEqual(callStatesOf(page.getMessages()), ["input-streaming"]));
  await page.stopResponse();
  await waitForText([page], ["server_tool-hangs"]);
}

test("a page that catches up does not give a removed call's result to a stopped call with the same ID", async (t) => {
  const app = new Application(t);
  let lag;
  const page = await app.open("reuse");
  const lagging = await app.open("reuse", {}, async (_, send) => {
    await lag;
    return send();
  });
  await page.sendMessage("server_tool");
  await waitForText([page, lagging], ["server_tool", "An answer"]);
  let catchUp;
  lag = new Promise((resolve) => (catchUp = resolve));
  await replaceWithStoppedCall(page);
  catchUp();
  await waitForText([lagging], ["server_tool-hangs"]);
  // The poll that was in flight returns only the question.
  await eventually(() => assert.deepEqual(callStatesOf(lagging.getMessages()), ["input-complete"]));
  assert.doesNotMatch(JSON.stringify(lagging.getMessages()), /Visited/);
});

test("a refused return to a branch does not give its call's result to a stopped call with the same ID", async (t) => {
  const refusals = [];
  const page = await new Application(t).open("reuse", {}, async ({ body }, send) => (body && refusals.pop()) || send());
  await page.sendMessage("server_tool");
  await waitForText([page], ["server_tool", "An answer"]);
  const branch = page.getMessages();
  await replaceWithStoppedCall(page);
  page.setMessagesManually(branch);
  refusals.push(new Response(null, { status: 403 }));
  await page.sendMessage("text");
  await waitForText([page], ["server_tool-hangs"]);
  await eventually(() => assert.deepEqual(callStatesOf(page.getMessages()), ["input-complete"]));
  assert.doesNotMatch(JSON.stringify(page.getMessages()), /Visited/);
});

test("a return to a branch ends the call of a missed answer, although the branch has a call with that ID", async (t) => {
  const app = new Application(t);
  const page = await app.open("reuse");
  const readStored = () => app.chats.messages("reuse", app);
  await page.sendMessage("client_tool");
  await waitForText([page], ["client_tool", "An answer"]);
  const branch = await readStored();
  app.toolGate = new Promise(() => {});
  page.reload();
  await eventually(() => assert.equal(app.executed.length, 2));
  // This request comes from a page that has read the start of that response, but not its call.
  const { responseId } = await (await app.request("GET", "/reuse")).json();
  const messages = [...branch, question("next", "text")];
  await app.request("POST", "/reuse", { messages, lastResponseId: responseId, removedIds: [] });
  const other = await app.open("reuse");
  await waitForText([other], ["client_tool", "An answer", "text", "An answer"]);
  assert.deepEqual(callStatesOf(other.getMessages()), callStatesOf(await readStored()));
  assert.deepEqual(callStatesOf(other.getMessages()), ["error", "complete"]);
});

/** Open pages for Ann and Bob. One response waits for `release`, and Bob's requests wait for `beforePost`. */
async function openTeam(t, heldResponseNumber = 1) {
  const team = { users: [], statuses: [] };
  const released = new Promise((resolve) => (team.release = resolve));
  t.after(team.release);
  team.app = new Application(t, {
    async generate(context) {
      team.users.push(context.user);
      if (team.users.length === heldResponseNumber) await released;
      return generate(context);
    },
  });
  team.ann = await team.app.open();
  team.bob = await team.app.open("chat", { user: "bob" }, async ({ method }, send) => {
    if (method === "POST") await team.beforePost?.();
    const response = await send();
    if (method === "POST") team.statuses.push(response.status);
    return response;
  });
  return team;
}

/** Let Bob send a question during the answer to Ann's. */
async function openWaitingTeam(t, behavior) {
  const team = await openTeam(t);
  team.ann.sendMessage(behavior);
  await eventually(() => assert.ok(team.bob.getSessionGenerating()));
  const sent = team.bob.sendMessage("my text");
  await eventually(() => assert.deepEqual(team.statuses, [423]));
  return Object.assign(team, { sent });
}

for (const behavior of ["client_tool", "server_tool+client_tool"]) {
  test(`another member's page only follows ${behavior}`, async (t) => {
    const { app, ann, bob, users, statuses, release } = await openTeam(t);
    release();
    await ann.sendMessage(behavior);
    await waitForText([ann, bob], [behavior, "An answer"]);
    assert.deepEqual([users, statuses, app.executed], [["ann", "ann"], [], ["client_tool"]]);
  });
}

for (const behavior of ["server_approval", "server_approval+client_tool", "server_approval+client_approval"]) {
  test(`another member approves ${behavior}, and only then executes client tools`, async (t) => {
    const { app, ann, users, release } = await openTeam(t);
    release();
    await ann.sendMessage(behavior);
    app.executed.length = 0;
    const carl = await app.open("chat", { user: "carl" });
    await waitForApproval(carl);
    assert.deepEqual(app.executed, []);
    carl.resolveInterrupts(true);
    await waitForText([ann, carl], [behavior, "An answer"]);
    assert.deepEqual(app.executed, behavior.split("+").slice(1));
    assert.deepEqual(new Set(users.slice(1)), new Set(["carl"]));
    assert.deepEqual(new Set(callStatesOf(await app.messages())), new Set(["complete"]));
    assert.deepEqual([carl.getError(), carl.getInterrupts(), app.errors], [undefined, [], []]);
  });
}

test("a question waits for another member's answer, and so does the next one", async (t) => {
  const { ann, bob, release, statuses } = await openWaitingTeam(t, "server_tool");
  bob.sendMessage("more text", undefined, { whenBusy: "interrupt" });
  await eventually(() => assert.deepEqual(statuses, [423, 423]));
  release();
  await waitForText([ann, bob], ["server_tool", "An answer", "my text", "more text", "An answer"]);
  assert.equal(bob.getError(), undefined);
});

test("a page shows its first history while its question waits for another member", async (t) => {
  const { app, ann, bob, release } = await openTeam(t);
  ann.sendMessage("text");
  await eventually(() => assert.ok(bob.getSessionGenerating()));
  const carl = app.createPage({ headers: { user: "carl" } });
  carl.sendMessage("my text");
  await eventually(() => assert.deepEqual(textOf(carl.getMessages()), ["text", "my text"]));
  release();
  await waitForText([ann, carl], ["text", "An answer", "my text", "An answer"]);
});

test("a waiting question is sent after the other member's stop", async (t) => {
  const { ann, bob } = await openWaitingTeam(t, "text");
  await ann.stopResponse();
  await waitForText([ann, bob], ["text", "my text", "An answer"]);
});

for (const method of ["stop", "stopResponse"]) {
  test(`${method} cancels only the wait, and keeps the question`, async (t) => {
    const { ann, bob, sent, release, statuses } = await openWaitingTeam(t, "text");
    await bob[method]();
    await sent;
    release();
    await waitForText([bob], ["text", "An answer", "my text"]);
    assert.deepEqual([statuses, bob.currentError()?.message], [[423], NOT_SENT]);
    await bob.reload();
    await waitForText([ann, bob], ["text", "An answer", "my text", "An answer"]);
  });
}

for (const [behavior, texts] of Object.entries({ server_approval: [], client_approval: [], failure: ["An "] })) {
  test(`a waiting question stays unsent after ${behavior}`, async (t) => {
    const { app, ann, bob, sent, release } = await openWaitingTeam(t, behavior);
    release();
    await sent;
    await eventually(() => assert.equal(bob.getMessages().length, 3));
    await eventually(() => assert.ok(bob.getError())); // The error is a separate event, which follows the history.
    await waitForText([bob], [behavior, ...texts, "my text"]);
    assert.deepEqual([bob.currentError()?.message, bob.getError()?.message], [NOT_SENT, NOT_SENT]);
    await bob.reload();
    await waitForText([ann, bob], [behavior, ...texts, "my text", "An answer"]);
    assert.deepEqual(await app.chats.removedMessages("chat", app), []);
  });
}

for (const isStopped of [false, true]) {
  test(`queued questions stay unsent when ${isStopped ? "a stop" : "an approval"} ends the wait`, async (t) => {
    const { ann, bob, release, statuses } = await openWaitingTeam(t, "server_approval");
    const queued = ["second text", "third text"];
    for (const text of queued) bob.sendMessage(text);
    if (isStopped) await bob.stopResponse();
    release();
    await waitForApproval(bob);
    await waitForText([bob], ["server_approval", "my text", ...queued]);
    assert.deepEqual([statuses, bob.currentError()?.message], [[423], NOT_SENT]);
    await bob.reload();
    await waitForText([ann, bob], ["server_approval", "my text", ...queued, "An answer"]);
    assert.equal(bob.currentError(), undefined);
  });
}

for (const behavior of ["server_approval", "failure"]) {
  test(`queued questions stay unsent after ${behavior} if a history arrives during each onResponse`, async (t) => {
    const { ann, bob, release, statuses } = await openWaitingTeam(t, behavior);
    bob.updateOptions({ onResponse: () => eventually(() => assert.ok(bob.getError())) });
    const queued = ["second text", "third text", "fourth text"];
    for (const text of queued) bob.sendMessage(text);
    release();
    const texts = [behavior, ...(behavior === "failure" ? ["An "] : []), "my text", ...queued];
    await waitForText([bob], texts);
    assert.deepEqual([statuses, bob.currentError()?.message], [[423], NOT_SENT]);
    bob.updateOptions({ onResponse() {} });
    await bob.reload();
    await waitForText([ann, bob], [...texts, "An answer"]);
  });
}

for (const [behavior, texts] of Object.entries({
  server_approval: ["my text", "second text"],
  text: ["An answer", "my text", "An answer", "second text", "An answer"],
})) {
  test(`a question that a history has displaced during onResponse is shown while it waits for ${behavior}`, async (t) => {
    const { app, ann, bob, release } = await openTeam(t);
    ann.sendMessage(behavior);
    await eventually(() => assert.ok(bob.getSessionGenerating()));
    const onResponse = () => eventually(() => assert.equal(textOf(carl.getMessages())[0], behavior));
    const carl = app.createPage({ headers: { user: "carl" }, onResponse });
    carl.subscribe();
    carl.sendMessage("my text");
    carl.sendMessage("second text");
    await eventually(() => assert.deepEqual(textOf(carl.getMessages()), [behavior, "my text"]));
    release();
    await waitForText([carl], [behavior, ...texts]);
  });
}

test("an interrupting question keeps a waiting one that a history has displaced during onResponse", async (t) => {
  const { app, ann, bob, release } = await openTeam(t);
  ann.sendMessage("text");
  await eventually(() => assert.ok(bob.getSessionGenerating()));
  const onResponse = () => eventually(() => assert.equal(textOf(carl.getMessages())[0], "text"));
  function network({ body }, send) {
    if (body && !body.includes("more text")) carl.sendMessage("more text", undefined, { whenBusy: "interrupt" });
    return send();
  }
  const carl = app.createPage({ headers: { user: "carl" }, onResponse, network });
  carl.subscribe();
  carl.sendMessage("my text");
  await eventually(() => assert.deepEqual(textOf(carl.getMessages()), ["text", "my text", "more text"]));
  release();
  await waitForText([ann, carl], ["text", "An answer", "my text", "more text", "An answer"]);
});

test("a page shows an unsent question that a history has displaced during onResponse", async (t) => {
  const app = new Application(t);
  const texts = await app.seed(1);
  const failures = [new Response(null, { status: 503 })];
  const network = t.mock.fn(({ body }, send) => (body && failures.pop()) || send());
  // The second request is the poll that follows the history.
  const onResponse = () => eventually(() => assert.ok(network.mock.callCount() >= 2));
  const page = app.createPage({ onResponse, network });
  page.subscribe();
  await page.sendMessage("my text");
  await waitForText([page], [...texts, "my text"]);
  assert.equal(page.currentError().status, 503);
  await page.reload();
  await waitForText([page], [...texts, "my text", "An answer"]);
});

test("a new client of a kept connection executes a client tool whose result was not stored", async (t) => {
  const app = new Application(t);
  const failures = [undefined, new Response(null, { status: 503 })];
  const page = await app.open("chat", {}, ({ body }, send) => (body && failures.shift()) || send());
  await page.sendMessage("client_tool");
  await eventually(() => assert.equal(page.currentError()?.status, 503));
  page.unsubscribe();
  const next = app.createPage({ connection: page.keptConnection });
  next.subscribe();
  await waitForText([next], ["client_tool", "An answer"]);
});

test("a question stays unsent if its page unsubscribes during the previous request", async (t) => {
  const app = new Application(t);
  let release;
  const outage = new Promise((resolve) => (release = () => resolve(new Response(null, { status: 503 }))));
  let postCount = 0;
  const network = ({ body }, send) => (body && ++postCount === 1 ? outage : send());
  const page = app.createPage({ network, queue: "interrupt" });
  page.subscribe();
  await eventually(() => assert.equal(page.getConnectionStatus(), "connected"));
  page.sendMessage("first text");
  await eventually(() => assert.equal(postCount, 1));
  page.sendMessage("second text");
  await eventually(() => assert.deepEqual(textOf(page.getMessages()), ["first text", "second text"]));
  page.unsubscribe();
  release();
  const next = app.createPage({ connection: page.keptConnection });
  await eventually(() => assert.match(next.currentError()?.message, /you had left the chat/));
  next.subscribe();
  await waitForText([next], ["first text", "second text"]);
  assert.equal(postCount, 1);
});

test("an unsent question that its user has removed does not go with the next one", async (t) => {
  const { ann, bob, release } = await openWaitingTeam(t, "text");
  await bob.stopResponse();
  release();
  await waitForText([bob], ["text", "An answer", "my text"]);
  bob.setMessagesManually(bob.getMessages().slice(0, -1));
  await bob.sendMessage("more text");
  await waitForText([ann, bob], ["text", "An answer", "more text", "An answer"]);
});

test("waiting and queued questions do not create a deleted chat again", async (t) => {
  const { app, bob, statuses } = await openWaitingTeam(t, "text");
  bob.sendMessage("second text");
  await app.request("DELETE", "/chat");
  await waitForText([bob], ["my text", "second text"]);
  assert.deepEqual([statuses, await app.list(), bob.currentError()?.message], [[423], [], "The chat was deleted."]);
  await bob.reload();
  await waitForText([bob], ["my text", "second text", "An answer"]);
});

test("queued questions stay unsent if the chat is deleted during onResponse", async (t) => {
  const { app, bob, release, statuses } = await openWaitingTeam(t, "failure");
  async function onResponse() {
    bob.updateOptions({ onResponse() {} });
    await eventually(() => assert.ok(bob.getError()));
    await app.request("DELETE", "/chat");
    await eventually(() => assert.equal(bob.getConnectionStatus(), "error"));
  }
  bob.updateOptions({ onResponse });
  const queued = ["second text", "third text"];
  for (const text of queued) bob.sendMessage(text);
  release();
  await waitForText([bob], ["my text", ...queued]);
  assert.deepEqual([statuses, await app.list()], [[423], []]);
});

test("queued questions stay unsent if the request after a wait fails", async (t) => {
  const team = await openWaitingTeam(t, "text");
  const { ann, bob } = team;
  bob.sendMessage("second text");
  team.beforePost = () => Promise.reject(new TypeError("offline"));
  team.release();
  await waitForText([bob], ["text", "An answer", "my text", "second text"]);
  assert.equal(bob.currentError().message, "offline");
  team.beforePost = undefined;
  await bob.reload();
  await waitForText([ann, bob], ["text", "An answer", "my text", "second text", "An answer"]);
});

for (const behavior of ["server_approval", "client_approval"]) {
  test(`a question that was queued behind a late tool does not cancel another member's ${behavior}`, async (t) => {
    const { app, ann, bob, users, release } = await openTeam(t, 2);
    let finishTool;
    app.toolGate = new Promise((resolve) => (finishTool = resolve));
    ann.sendMessage("client_tool");
    await eventually(async () => assert.ok(app.executed.length > 0 && !(await app.list())[0].isGenerating));
    bob.sendMessage(behavior);
    await eventually(() => assert.ok(textOf(ann.getMessages()).includes(behavior) && ann.getSessionGenerating()));
    ann.sendMessage("my text");
    release();
    await eventually(async () => assert.ok(!ann.getSessionGenerating() && !(await app.list())[0].isGenerating));
    finishTool();
    await waitForText([ann], ["client_tool", behavior, "my text"]);
    assert.deepEqual([users, ann.currentError()?.message], [["ann", "bob"], NOT_SENT]);
    await eventually(() => assert.ok(ann.getError()));
    await ann.reload();
    await waitForText([ann, bob], ["client_tool", behavior, "my text", "An answer"]);
  });
}

test("an unsent question outlasts the deletion of its chat", async (t) => {
  const { app, bob, release } = await openWaitingTeam(t, "server_approval");
  release();
  await waitForApproval(bob);
  await app.request("DELETE", "/chat");
  await waitForText([bob], ["my text"]);
  await eventually(() => assert.equal(bob.getConnectionStatus(), "error"));
  await bob.reload();
  await waitForText([bob], ["my text", "An answer"]);
});

test("an unsent question keeps its error after its user's approval, and goes with the next question", async (t) => {
  const { ann, bob, release } = await openWaitingTeam(t, "server_approval");
  release();
  await waitForApproval(bob);
  bob.resolveInterrupts(true);
  await waitForText([bob], ["server_approval", "An answer", "my text"]);
  assert.equal(bob.currentError()?.message, NOT_SENT);
  await bob.sendMessage("text");
  await waitForText([ann, bob], ["server_approval", "An answer", "my text", "text", "An answer"]);
});

test("a waiting question stays unsent after its page has unsubscribed", async (t) => {
  const { app, ann, bob, statuses, sent, release } = await openWaitingTeam(t, "text");
  bob.unsubscribe();
  release();
  await sent;
  assert.deepEqual(statuses, [423]);
  await waitForText([ann], ["text", "An answer"]);
  const next = app.createPage({ connection: bob.keptConnection });
  await eventually(() => assert.match(next.currentError()?.message ?? "", /you had left the chat/));
  next.subscribe();
  await waitForText([next], ["text", "An answer", "my text"]);
});

test("a waiting question does not cancel the approval of an answer that has overtaken it", async (t) => {
  const team = await openWaitingTeam(t, "text");
  team.beforePost = async () => {
    team.ann.sendMessage("server_approval");
    await waitForApproval(team.ann);
    await eventually(async () => assert.ok(!(await team.app.list())[0].isGenerating));
  };
  team.release();
  await team.sent;
  assert.deepEqual([team.users, team.bob.currentError()?.message], [["ann", "ann"], NOT_SENT]);
});

test("a stop during a request that then fails does not stop another member's answer", async (t) => {
  const team = await openTeam(t);
  team.ann.sendMessage("text");
  await eventually(() => assert.ok(team.bob.getSessionGenerating()));
  let stopping;
  team.beforePost = () => {
    team.beforePost = undefined;
    stopping = team.bob.stopResponse();
    throw new TypeError("offline");
  };
  await team.bob.sendMessage("my text");
  await stopping;
  assert.deepEqual(team.statuses, []);
});

for (const behavior of ["client_tool", "client_tool+client_tool"]) {
  for (const user of ["ann", "bob"]) {
    test(`a late result of ${behavior} does not repeat the next question of ${user}, but reload does`, async (t) => {
      const { app, ann, users, release } = await openTeam(t, 2);
      let finishTools;
      app.toolGate = new Promise((resolve) => (finishTools = resolve));
      const sent = ann.sendMessage(behavior);
      await eventually(async () => assert.ok(app.executed.length > 0 && !(await app.list())[0].isGenerating));
      await app.request("POST", "/chat", { messages: [question("next", "text")] }, { user });
      await eventually(() => assert.deepEqual(textOf(ann.getMessages()), [behavior, "text"]));
      finishTools();
      await sent;
      release();
      await waitForText([ann], [behavior, "text", "An answer"]);
      assert.deepEqual([users, ann.getError()], [["ann", user], undefined]);
      // A request proves the removal only of what its page has shown in an earlier millisecond.
      const shownAtMs = Date.now();
      await eventually(() => assert.ok(Date.now() > shownAtMs));
      await ann.reload();
      assert.deepEqual(users, ["ann", user, "ann"]);
    });
  }
}

test("a tool result that follows the next answer is discarded, and leaves its page at the next request", async (t) => {
  const app = new Application(t);
  const page = await app.open();
  let finishTool;
  app.toolGate = new Promise((resolve) => (finishTool = resolve));
  const sent = page.sendMessage("client_tool");
  await eventually(async () => assert.ok(app.executed.length > 0 && !(await app.list())[0].isGenerating));
  await app.request("POST", "/chat", { messages: [question("next", "text")] });
  const texts = ["client_tool", "text", "An answer"];
  await eventually(() => assert.deepEqual(textOf(page.getMessages()), texts));
  finishTool();
  await sent;
  await waitForText([page], texts);
  assert.deepEqual(callStatesOf(page.getMessages()), ["complete"]);

  await page.sendMessage("last text");
  await waitForText([page], [...texts, "last text", "An answer"]);
  assert.deepEqual(callStatesOf(page.getMessages()), ["error"]);
  assert.deepEqual(callStatesOf(await app.messages()), ["error"]);
});

for (const [name, change] of Object.entries({
  edit: (messages) => messages.with(0, question(messages[0].id, "edited")),
  removal: (messages) => messages.slice(2),
})) {
  test(`a late tool result with an unsent ${name} does not replace another member's answer`, async (t) => {
    const { app, ann, users, release } = await openTeam(t, 3);
    await ann.sendMessage("text");
    let finishTool;
    app.toolGate = new Promise((resolve) => (finishTool = resolve));
    const sent = ann.sendMessage("client_tool");
    await eventually(async () => assert.ok(app.executed.length > 0 && !(await app.list())[0].isGenerating));
    await app.request("POST", "/chat", { messages: [question("next", "next text")] }, { user: "bob" });
    await eventually(() => assert.equal(textOf(ann.getMessages()).at(-1), "next text"));
    ann.setMessagesManually(change(ann.getMessages()));
    // Bob's answer ends before the request arrives, so the backend would accept it.
    async function onResponse() {
      release();
      await eventually(async () => assert.ok(!(await app.list())[0].isGenerating));
    }
    ann.updateOptions({ onResponse });
    finishTool();
    await sent;
    assert.deepEqual(users, ["ann", "ann", "bob"]);
    await waitForText([ann], ["text", "An answer", "client_tool", "next text", "An answer"]);
    assert.match(ann.currentError().message, /change was not saved/);
  });
}

test("after a tool call, reload sends a question without a response, and an edit before the first token", async (t) => {
  const { app, ann, users } = await openTeam(t, 2);
  await ann.sendMessage("client_approval");
  await app.chats.updateMessages("chat", (messages) => [...messages, question("next", "text")], app);
  await waitForText([ann], ["client_approval", "text"]);
  ann.reload();
  await eventually(() => assert.ok(users.length === 2 && ann.getSessionGenerating()));
  ann.setMessagesManually(ann.getMessages().with(-1, question("next", "edited text")));
  await ann.reload();
  await waitForText([ann], ["client_approval", "edited text", "An answer"]);
});

test("a question with an edit of an earlier one fails during another member's answer", async (t) => {
  const { ann, bob } = await openTeam(t);
  ann.sendMessage("text");
  await eventually(() => assert.ok(bob.getSessionGenerating()));
  bob.setMessagesManually([question(bob.getMessages()[0].id, "edited text")]);
  bob.sendMessage("my text");
  await eventually(() => assert.match(bob.currentError().message, /answer is in progress/));
});

test("a regeneration fails during another member's answer", async (t) => {
  const { ann, bob, release } = await openTeam(t);
  ann.sendMessage("text");
  await eventually(() => assert.ok(bob.getSessionGenerating()));
  await bob.reload();
  assert.match(bob.currentError().message, /answer is in progress/);
  release();
  await waitForText([ann, bob], ["text", "An answer"]);
});

test("a question does not wait after status 423 from beforeSend", async (t) => {
  const app = new Application(t, { beforeSend: () => new Response("Locked.", { status: 423 }) });
  const page = await app.open();
  await page.sendMessage("text");
  assert.match(page.currentError().message, /Locked/);
});
