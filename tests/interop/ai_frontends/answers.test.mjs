// The hooks of `createChatHandler`, and the compaction of a chat.
// Usage: node answers.test.mjs CLUSTER_URL
import assert from "node:assert/strict";
import { EventEmitter, once } from "node:events";
import { test } from "node:test";
import { ChatClient } from "@tanstack/ai-client";
import { Cluster, tenantPrefix } from "durable-streams-cluster/server";
import { chatConnection } from "durable-streams-cluster/tanstack";
import { API, Application, question, textOf, url, waitForApproval, waitForText } from "./application.mjs";
import { eventually } from "./eventually.mjs";
import { generate } from "./model.mjs";

const cluster = new Cluster({ url });
const DRAFT = "x".repeat(20_000);
const pathOf = (app) => `${tenantPrefix(app.tenant)}sessions/chat`;
const readStream = async (app, query) => (await cluster.request("GET", pathOf(app), { query })).text();

/** Return another process of the same application, whose answers start with drafts. */
function createDrafter(t, app, draftCount, onFinish) {
  const drafter = new Application(t, {
    onFinish,
    async *generate(context) {
      for (let count = 0; count < draftCount; count++) yield { type: "CUSTOM", name: "draft", value: DRAFT };
      yield* generate(context);
    },
  });
  drafter.tenant = app.tenant;
  return drafter;
}

const waitForCopy = (app) =>
  eventually(async () => assert.ok((await readStream(app, { tail: "1" })).includes("durable-streams.compacted")));

test("drafts of more than 64 MiB are neither counted nor kept", async (t) => {
  const app = new Application(t);
  const answers = new EventEmitter();
  const ended = once(answers, "end");
  const drafter = createDrafter(t, app, 3500, ({ status }) => answers.emit("end", status));
  await drafter.post([question("q", "text")]);
  assert.deepEqual(await ended, ["finished"]);
  await waitForCopy(app);
  const page = await app.open();
  await page.sendMessage("text");
  await drafter.chats.close({ timeoutMs: 0 });
  await waitForText([page, await app.open()], ["text", "An answer", "text", "An answer"]);
  assert.ok((await readStream(app)).length < DRAFT.length);
  assert.deepEqual([...app.errors, ...drafter.errors], []);
});

test("a live page gets all drafts, and pages that miss the compaction can approve a call", async (t) => {
  const app = new Application(t);
  const drafter = createDrafter(t, app, 10);
  const names = [];
  const live = app.createPage({ onCustomEvent: (name) => names.push(name) });
  const network = new EventEmitter();
  const online = once(network, "online");
  const lagging = [undefined, cluster.urlOf("")].map((readUrl) => {
    async function fetchLate(target, init) {
      if (String(target).includes("live=")) await online;
      return String(target).startsWith(API) ? app.chats(new Request(target, init)) : fetch(target, init);
    }
    const connection = chatConnection({ api: `${API}/chat`, url: readUrl, fetch: fetchLate, onRetry() {} });
    const page = new ChatClient({ threadId: "chat", connection });
    page.attach();
    t.after(() => page.unsubscribe());
    return page;
  });
  for (const page of [live, ...lagging]) {
    page.subscribe();
    await eventually(() => assert.equal(page.getConnectionStatus(), "connected"));
  }
  await drafter.post([question("q", "server_approval")]);
  await waitForApproval(live);
  await waitForCopy(app);
  await drafter.chats.close({ timeoutMs: 0 });
  assert.ok(!(await readStream(app)).includes(DRAFT));
  network.emit("online");
  await Promise.all(lagging.map(waitForApproval));
  lagging[1].getInterrupts()[0].resolveInterrupt(true);
  await waitForText([live, ...lagging], ["server_approval", "An answer"]);
  assert.deepEqual(
    names.filter((name) => !name.includes("response-")),
    Array(10).fill("draft"),
  );
});

test("the prompt omits the reasoning of a stopped step, which pages still show", async (t) => {
  let prompt;
  const app = new Application(t, {
    generate(context) {
      prompt = context.params.messages;
      return generate(context);
    },
  });
  await app.post([question("q1", "reasoning-hangs")]);
  await eventually(async () => assert.equal((await app.messages())[1].parts[0].type, "thinking"));
  await app.request("POST", "/chat", { messages: [question("q2", "text")] });
  await app.chats.close();
  assert.deepEqual([prompt[1].parts, app.errors], [[{ type: "text", content: "(No reply.)" }], []]);
  assert.equal((await app.messages())[1].parts[0].type, "thinking");
});

test("beforeSend sees each new or changed question once, and its refusal changes nothing", async (t) => {
  const seen = [];
  const refusal = new Response("limit", { status: 402 });
  const app = new Application(t, {
    async beforeSend({ newMessages, body }) {
      seen.push(newMessages);
      return body.isRefused ? refusal : undefined;
    },
  });
  const first = question("q", "text-hangs");
  const edited = question("q", "edited text-hangs");
  assert.equal(await app.request("POST", "/chat", { messages: [first], isRefused: true }), refusal);
  await assert.rejects(readStream(app), { status: 404 });
  await app.post([first]);
  assert.equal(await app.post([edited], { isRefused: true }), refusal);
  const history = await (await app.request("GET", "/chat")).json();
  assert.deepEqual([history.isPending, textOf(history.messages)], [true, ["text-hangs"]]);
  assert.equal((await app.post([edited], { lastResponseId: "stale" })).status, 409);
  await app.post([edited]);
  await app.post([edited]);
  assert.deepEqual(seen, [[first], [first], [edited], [edited], []]);
});

for (const [behavior, status] of Object.entries({
  server_tool: "finished",
  failure: "failed",
  "text-hangs": "stopped",
})) {
  test(`onFinish receives the stored messages of a ${status} answer`, async (t) => {
    const calls = [];
    const error = new Error("billing has failed");
    const app = new Application(t, {
      async onFinish(context) {
        calls.push(context);
        throw error;
      },
    });
    await app.seed(1);
    const { responseId } = await (await app.post([question("q", behavior)])).json();
    if (status === "stopped") await app.request("POST", `/chat/stop/${responseId}`);
    await app.chats.close();
    const messages = JSON.parse(JSON.stringify(await app.messages())).slice(3);
    assert.deepEqual(calls, [{ messages, responseId, status, tenant: app.tenant, user: app.user, chatId: "chat" }]);
    assert.equal(app.errors.at(-1), error);
  });
}
