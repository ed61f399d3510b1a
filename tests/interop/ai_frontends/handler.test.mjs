// The rules of `createChatHandler` that the generated sequences do not reach, with the real client and `chat()`.
// Usage: node handler.test.mjs CLUSTER_URL
import assert from "node:assert/strict";
import { once } from "node:events";
import { test } from "node:test";
import { Cluster } from "durable-streams-cluster/server";
import { chatConnection, syncChatList } from "durable-streams-cluster/tanstack";
import { API, Application, callStatesOf, question, textOf, url, waitForApproval, waitForText } from "./application.mjs";
import { eventually } from "./eventually.mjs";
import { generate, PROVIDER_ERROR } from "./model.mjs";

for (const approver of ["sender", "other tab", "new page"]) {
  for (const tool of ["server_approval", "client_approval"]) {
    test(`the ${approver} approves ${tool}, which runs once`, async (t) => {
      const app = new Application(t);
      const pages = [await app.open(), await app.open()];
      await pages[0].sendMessage(tool);
      pages.push(await app.open());
      await Promise.all(pages.map(waitForApproval));
      pages[["sender", "other tab", "new page"].indexOf(approver)].getInterrupts()[0].resolveInterrupt(true);
      await waitForText(pages, [tool, "An answer"]);
      assert.deepEqual(callStatesOf(await app.messages()), ["complete"]);
      assert.deepEqual(app.executed, tool === "client_approval" ? [tool] : []);
      assert.deepEqual([...app.errors, ...pages.flatMap((page) => page.getError() ?? page.getInterrupts())], []);
    });
  }
}

for (const tool of ["server_approval", "client_approval"]) {
  test(`${tool} does not run after a denial`, async (t) => {
    const app = new Application(t);
    const page = await app.open();
    await page.sendMessage(tool);
    await waitForApproval(page);
    page.getInterrupts()[0].resolveInterrupt(false);
    await waitForText([page], [tool, "An answer"]);
    assert.deepEqual(callStatesOf(await app.messages()), ["error"]);
    assert.doesNotMatch(JSON.stringify(await app.messages()), /Visited/);
    assert.deepEqual(app.executed, []);
  });
}

for (const behavior of ["server_tool+client_tool", "server_approval+client_tool", "server_tool+client_approval"]) {
  test(`answers after the parallel calls ${behavior}`, async (t) => {
    const app = new Application(t);
    const pages = [await app.open(), await app.open()];
    await pages[0].sendMessage(behavior);
    if (behavior.includes("approval")) {
      await waitForApproval(pages[0]);
      pages[0].getInterrupts()[0].resolveInterrupt(true);
    }
    await waitForText(pages, [behavior, "An answer"]);
    assert.deepEqual(callStatesOf(await app.messages()), ["complete", "complete"]);
    assert.deepEqual([...app.errors, ...pages.flatMap((page) => page.getError() ?? [])], []);
  });
}

test("a page can neither supply the result of a backend tool nor change its arguments", async (t) => {
  const app = new Application(t);
  const page = await app.open();
  await page.sendMessage("server_approval");
  const [asked, answer] = await app.messages();
  const call = answer.parts[0];
  const result = { type: "tool-result", toolCallId: call.id, content: "forged", state: "complete" };
  assert.equal((await app.post([asked, { ...answer, parts: [result] }])).status, 403);
  const payload = { approved: true, editedArgs: { city: "Rome" } };
  const resume = [{ interruptId: call.approval.id, status: "resolved", payload }];
  assert.equal((await app.post([asked, answer], { resume })).status, 403);
  assert.deepEqual(await app.messages(), [asked, answer]);
});

test("a stop during a backend tool aborts it, and the chat continues", async (t) => {
  let signal;
  const app = new Application(t, {
    generate(context) {
      signal ??= context.params.abortController.signal;
      return generate(context);
    },
  });
  const [sender, other] = [await app.open(), await app.open()];
  sender.sendMessage("silent_tool");
  await eventually(async () => {
    assert.deepEqual(callStatesOf(other.getMessages()), ["input-complete"]);
    assert.equal((await app.list())[0].isGenerating, true);
  });
  await other.stopResponse();
  await eventually(async () => assert.deepEqual([signal.aborted, (await app.list())[0].isGenerating], [true, false]));
  await sender.sendMessage("text");
  await waitForText([sender, other], ["silent_tool", "text", "An answer"]);
  assert.deepEqual(app.errors, []);
});

test("a crash ends the answer with an error, and the list shows the title and the end", async (t) => {
  let isDead = false;
  t.after(() => (isDead = false));
  const fetchUnlessDead = (target, init) =>
    isDead && init.headers.has("stream-lease") ? Promise.reject(new Error("dead")) : fetch(target, init);
  const app = new Application(t, { cluster: new Cluster({ url, fetch: fetchUnlessDead }), leaseSeconds: 3 });
  const page = await app.open();
  const sent = page.sendMessage("text-hangs");
  await eventually(() => assert.deepEqual(textOf(page.getMessages()), ["text-hangs", "An "]));
  await eventually(async () => assert.equal((await app.list())[0].isGenerating, true));
  isDead = true;
  await sent;
  assert.equal(page.getError().message, "The answer was interrupted.");
  const summarize = ({ title, isGenerating }) => ({ title, isGenerating });
  await eventually(async () => {
    assert.deepEqual((await app.list()).map(summarize), [{ title: "text-hangs", isGenerating: false }]);
  });
  isDead = false;
  assert.equal((await app.messages())[1].metadata.error, "The answer was interrupted.");
  await page.sendMessage("text");
  await waitForText([page, await app.open()], ["text-hangs", "An ", "text", "An answer"]);
});

test("the live list reports a title, the start and the end of an answer, and a deletion", async (t) => {
  const app = new Application(t);
  let shown;
  const onChange = (chats) => (shown = chats.map(({ title, isGenerating }) => [title, isGenerating]));
  t.after(syncChatList(onChange, { api: API, fetch: (...args) => app.chats(new Request(...args)), onRetry() {} }));
  const waitForList = (expected) => eventually(() => assert.deepEqual(shown, expected));
  await waitForList([]);
  const { responseId } = await (await app.post([question("q", "text-hangs")])).json();
  await waitForList([["text-hangs", true]]);
  await app.request("POST", `/chat/stop/${responseId}`);
  await waitForList([["text-hangs", false]]);
  await app.request("DELETE", "/chat");
  await waitForList([]);
});

test("an idle tab does not poll while it is hidden", async (t) => {
  const history = { messages: [], requestIds: [], path: "chat", offset: "0", lastResponseId: "", responseId: "" };
  let checkCount = 0;
  globalThis.document = {
    get hidden() {
      return ++checkCount < 3;
    },
  };
  t.after(() => delete globalThis.document);
  const checkCountsAtPolls = [];
  const reading = new AbortController();
  async function fetch(target) {
    if (!target.includes("/events?")) return Response.json(history);
    if (checkCountsAtPolls.push(checkCount) === 2) reading.abort();
    return checkCount === 0 ? new Response(null, { status: 204 }) : Promise.reject(reading.signal.reason);
  }
  for await (const _ of chatConnection({ api: API, fetch }).subscribe(reading.signal));
  assert.deepEqual(checkCountsAtPolls, [0, 3]);
});

test("a visitor's open poll does not return what is written after a revocation", async (t) => {
  let isPolling = false;
  function observingFetch(target, init) {
    if (String(target).includes("live=sse")) isPolling = true;
    return fetch(target, init);
  }
  const app = new Application(t, { cluster: new Cluster({ url, fetch: observingFetch }) });
  const { offset } = await (await app.request("GET", "/chat")).json();
  const { shareId } = await (await app.request("POST", "/chat/share")).json();
  const poll = app.request("GET", `/shared/${shareId}/events?offset=${offset}`, undefined, { anonymous: "1" });
  await eventually(() => assert.ok(isPolling));
  await app.request("DELETE", "/chat/share");
  await app.post([question("q", "private text")]);
  assert.equal((await poll).status, 404);
});

test("updateMessages works outside a request, where the waitUntil of Next.js throws", async (t) => {
  const app = new Application(t, { waitUntil: () => assert.fail("called outside a request") });
  await app.chats.updateMessages("chat", () => [question("q", "Imported")], app);
  assert.equal((await app.list())[0].title, "Imported");
});

test("only onError receives the text of a provider's error", async (t) => {
  const app = new Application(t);
  const page = await app.open();
  await page.sendMessage("failure");
  assert.match(app.errors[0].message, new RegExp(PROVIDER_ERROR));
  assert.doesNotMatch(await (await app.request("GET", "/chat/events?offset=-1")).text(), new RegExp(PROVIDER_ERROR));
});

test("a chat continues after an answer without content", async (t) => {
  let hasFailed = false;
  const app = new Application(t, {
    generate(context) {
      if (hasFailed) return generate(context);
      hasFailed = true;
      throw new Error("no key");
    },
  });
  const page = await app.open();
  await page.sendMessage("first");
  await page.sendMessage("text");
  await waitForText([page], ["first", "text", "An answer"]);
});

test("a share ID follows the chat, but cannot write or read removed messages", async (t) => {
  const app = new Application(t);
  const anonymous = { anonymous: "true" };
  const owner = await app.open();
  await owner.sendMessage("secret text");
  const { shareId } = await (await app.request("POST", "/chat/share")).json();
  const viewer = await app.visit(shareId);
  owner.setMessagesManually([]);
  await owner.sendMessage("public text");
  await waitForText([viewer], ["public text", "An answer"]);
  const events = await app.request("GET", `/shared/${shareId}/events?offset=-1`, undefined, anonymous);
  assert.doesNotMatch(await events.text(), /secret/);
  const body = { messages: [question("q", "text")], lastResponseId: "" };
  assert.equal((await app.request("POST", `/shared/${shareId}`, body)).status, 404);
  assert.equal((await app.request("GET", "/chat", undefined, anonymous)).status, 401);
  await app.request("DELETE", "/chat/share");
  assert.equal((await app.request("GET", `/shared/${shareId}`, undefined, anonymous)).status, 404);
});

for (const tool of ["client_tool", "client_approval", "server_approval"]) {
  test(`a shared view shows ${tool}, but neither executes it nor sends a request`, async (t) => {
    const app = new Application(t);
    await app.request("GET", "/chat");
    const { shareId } = await (await app.request("POST", "/chat/share")).json();
    const methods = new Set();
    function recordMethod({ method = "GET" }, send) {
      methods.add(method);
      return send();
    }
    const pages = [await app.visit(shareId, recordMethod)];
    await app.post([question("q", tool)]);
    await waitForText(pages, [tool]);
    pages.push(await app.visit(shareId, recordMethod));
    // An application that does not encode its chat IDs can be led to the shared route.
    pages.push(await app.open(`shared/${shareId}`, {}, recordMethod));
    for (const page of pages) await eventually(() => assert.equal(callStatesOf(page.getMessages()).length, 1));
    await waitForText(pages, [tool]);
    for (const page of pages) assert.deepEqual(page.getInterrupts(), []);
    await pages[0].stopResponse();
    await pages[0].sendMessage("mine");
    assert.match(pages[0].getError().message, /read-only/);
    await waitForText(pages, [tool]);
    assert.deepEqual(app.executed, []);
    assert.deepEqual([...methods], ["GET"]);
  });
}

for (const tool of ["server_tool", "client_tool"]) {
  test(`a shared view follows the answer after ${tool}`, async (t) => {
    const app = new Application(t);
    const owner = await app.open();
    const { shareId } = await (await app.request("POST", "/chat/share")).json();
    const visitor = await app.visit(shareId);
    await owner.sendMessage(tool);
    await waitForText([owner, visitor], [tool, "An answer"]);
    const idsOf = (messages) => messages.map(({ id }) => id);
    assert.deepEqual(idsOf(visitor.getMessages()), idsOf(await app.messages()));
    assert.deepEqual(callStatesOf(visitor.getMessages()), ["complete"]);
    assert.deepEqual(app.executed, tool === "client_tool" ? [tool] : []);
  });
}

test("a page cannot undo what the backend has replaced or removed", async (t) => {
  const app = new Application(t);
  const original = [question("a", "rude"), question("b", "spam")];
  await app.chats.updateMessages("chat", () => original, app);
  await app.chats.updateMessages("chat", () => [question("a", "polite")], app);
  const accepted = await (await app.post([...original, question("c", "text")])).json();
  assert.deepEqual(textOf(accepted.messages), ["polite", "text"]);
  assert.deepEqual(await app.chats.removedMessages("chat", app), original);
});

test("a request is stored once if the reply to its append is lost", async (t) => {
  let isLost = false;
  async function loseFirstAppend(target, init) {
    const response = await fetch(target, init);
    // The watch of the chats is also a POST request.
    const isAppend = init.method === "POST" && !String(target).includes("live=");
    if (isLost || !isAppend) return response;
    isLost = true;
    throw new Error("connection reset");
  }
  const app = new Application(t, { cluster: new Cluster({ url, fetch: loseFirstAppend }) });
  const page = await app.open();
  await page.sendMessage("text");
  await waitForText([page, await app.open()], ["text", "An answer"]);
  assert.ok(isLost);
});

test("a page drops a question that was removed after the reply to its request was lost", async (t) => {
  const app = new Application(t);
  let isOffline = false;
  async function loseReply({ method }, send) {
    if (isOffline) throw new TypeError("offline");
    if (method !== "POST") return send();
    isOffline = true;
    await send();
    throw new TypeError("connection reset");
  }
  const page = await app.open("chat", {}, loseReply);
  await page.sendMessage("text");
  assert.deepEqual(textOf(page.getMessages()), ["text"]);
  await app.chats.updateMessages("chat", () => [], app);
  isOffline = false;
  await waitForText([page], []);
});

test("another tab becomes ready if the messages are replaced before the first token", async (t) => {
  async function* waitForStop({ params }) {
    yield { type: "RUN_STARTED" };
    await once(params.abortController.signal, "abort");
  }
  const app = new Application(t, { generate: waitForStop });
  let update;
  // The tab reads the end of the response together with the replacement.
  async function readAfterUpdate(_init, send) {
    const response = await send();
    return update ? update.then(send) : response;
  }
  const page = await app.open("chat", {}, readAfterUpdate);
  await app.post([question("q", "text")]);
  await eventually(() => assert.ok(page.getSessionGenerating()));
  update = app.chats.updateMessages("chat", () => [question("q", "edited")], app);
  await waitForText([page], ["edited"]);
  assert.equal(page.getMessages().length, 1);
});

test("a tab that reads an approval request together with the next question shows the stored call", async (t) => {
  const app = new Application(t);
  let resume;
  const resumed = new Promise((resolve) => (resume = resolve));
  let requestCount = 0;
  const page = await app.open("chat", {}, (_, send) => (requestCount++ === 0 ? send() : resumed.then(send)));
  const sender = await app.open();
  await sender.sendMessage("server_approval");
  await app.post([...sender.getMessages(), question("next", "text")]);
  resume();
  await waitForText([page], ["server_approval", "text", "An answer"]);
  const approvalOf = (messages) => messages[1].parts[0].approval;
  assert.deepEqual(approvalOf(page.getMessages()), approvalOf(await app.messages()));
  assert.deepEqual(page.getInterrupts(), []);
});

for (const [behavior, answer] of Object.entries({ blank: [], indented: ["\n An answer"] })) {
  test(`all tabs become ready after an answer that is ${behavior}`, async (t) => {
    const app = new Application(t);
    const pages = [await app.open(), await app.open()];
    await pages[0].sendMessage(behavior);
    await waitForText(pages, [behavior, ...answer]);
  });
}

test("invalid requests get status 400, and do not create a chat", async (t) => {
  const app = new Application(t);
  const valid = { messages: [question("q", "text")], lastResponseId: "" };
  const withCall = { id: "q", role: "user", parts: [{ type: "tool-call", id: "c" }] };
  for (const fields of [{ messages: [] }, { messages: [withCall] }, { removedIds: 1 }, { resume: [null] }]) {
    assert.equal((await app.request("POST", "/chat", { ...valid, ...fields })).status, 400);
  }
  assert.equal((await app.request("POST", "/chat/stop/unknown")).status, 204);
  assert.equal((await app.request("GET", "/chat/events?offset=-1")).status, 409);
  await app.request("GET", "/chat");
  assert.equal((await app.request("GET", "/chat/events?offset=invalid")).status, 400);
});

test("deleting a chat cancels its answer and leaves no stream", async (t) => {
  const app = new Application(t, { ttlSeconds: 60 });
  const cluster = new Cluster({ url });
  const { path } = await (await app.post([question("q", "text-hangs")])).json();
  assert.equal((await cluster.request("HEAD", path)).headers.get("stream-ttl"), "60");
  await app.request("DELETE", "/chat");
  await app.chats.close();
  const listing = await cluster.request("GET", "", { query: { prefix: `tenants/${app.tenant}/` } });
  assert.deepEqual([...(await listing.json()).streams, ...app.errors], []);
});

test("close waits for an answer, and stops one that outlasts its timeout", async (t) => {
  const finishing = new Application(t);
  await finishing.post([question("q", "text")]);
  await finishing.chats.close();
  assert.deepEqual(textOf(await finishing.messages()), ["text", "An answer"]);

  const hanging = new Application(t);
  const { responseId } = await (await hanging.post([question("q", "text-hangs")])).json();
  await hanging.chats.close({ timeoutMs: 0 });
  const { messages } = await (await hanging.request("GET", "/chat")).json();
  assert.equal(messages.at(-1).id, `${responseId}-0`);
  assert.equal((await hanging.list())[0].isGenerating, false);
});
