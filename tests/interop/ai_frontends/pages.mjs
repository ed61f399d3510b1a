// Opens each chat in several pages, built from the real TanStack AI client, and compares them.
// Usage: node pages.mjs PACKAGE TRANSPORT BACKEND_URL READ_URL CASES_JSON
import assert from "node:assert/strict";
import { setTimeout as sleep } from "node:timers/promises";
import { durableStreamConnection } from "@durable-streams/tanstack-ai-transport";
import { ChatClient } from "@tanstack/ai-client";
import { chatConnection } from "durable-streams-cluster/tanstack";
import { eventually } from "./eventually.mjs";

const [transport, backend, readUrl, cases] = process.argv.slice(2);
const isIdle = (status) => status === "ready" || status === "error";
const route = (name, id) => `${backend}/${name}/${encodeURIComponent(id)}`;

async function call(method, name, id) {
  const response = await fetch(route(name, id), { method });
  assert.ok(response.ok, `${name}: status ${response.status}`);
  return response.status === 204 ? null : response.json();
}

function comparable(messages) {
  // `createdAt` comes from the page's own clock.
  const copy = JSON.parse(JSON.stringify(messages, (key, value) => (key === "createdAt" ? undefined : value)));
  for (const message of copy) {
    if (JSON.stringify(message.metadata?.tanstack) === "{}") delete message.metadata.tanstack;
    if (JSON.stringify(message.metadata) === "{}") delete message.metadata;
  }
  return copy;
}

async function connectOfficialTransport(id, replay) {
  const { messages, offset, path } = await call("GET", "chats", id);
  const connection = durableStreamConnection({
    sendUrl: route("chats", id),
    readUrl: `${readUrl}/${path.split("/").map(encodeURIComponent).join("/")}`,
    initialOffset: replay ? "-1" : offset,
  });
  return { connection, initialMessages: replay ? [] : messages };
}

async function open(id, { tools, replay } = {}) {
  const options =
    transport === "official"
      ? await connectOfficialTransport(id, replay)
      : { connection: chatConnection({ api: route("chats", id), url: readUrl }) };
  let isLoaded = transport === "official";
  const chat = new ChatClient({ id, threadId: id, tools, onChunk: () => (isLoaded = true), ...options });
  chat.attach?.();
  chat.subscribe();
  await eventually(() => assert.ok(isLoaded));
  return {
    send: (content) => chat.sendMessage(content),
    regenerate: () => chat.reload(),
    messages: () => comparable(chat.getMessages()),
    isBusy: () => chat.getIsLoading() || chat.getSessionGenerating() || !isIdle(chat.getStatus()),
    hasError: () => chat.getError() !== undefined,
    hasCurrentError: () => options.connection.currentError({ error: chat.getError() }) !== undefined,
    close: () => chat.unsubscribe(),
  };
}

async function assertAgree(pages) {
  await eventually(() => {
    for (const [name, page] of Object.entries(pages)) {
      assert.ok(!page.isBusy(), `the page "${name}" is still busy`);
      assert.deepEqual({ [name]: page.messages() }, { [name]: pages.sender.messages() });
    }
  });
}

/** Only `chatConnection` reports a failure after a reload, and withdraws it after the next question. */
async function assertErrors(pages, expected) {
  if (transport === "official") return;
  await eventually(() => {
    for (const [name, page] of Object.entries(pages)) assert.equal(page.hasCurrentError(), expected, name);
  });
}

// The backend pauses the first response of a chat halfway. `action` is the request that lets it continue or ends it.
async function check({ name, action, fails, shows = [], message = "Hello", hasTool, regenerates, comparesStore }) {
  const id = `${name}: ä%41?#&+@${crypto.randomUUID()}`;
  const toolInputs = [];
  const execute = async (input) => {
    toolInputs.push(input);
    return { temperature: -7 };
  };
  const tools = hasTool ? [{ __toolSide: "client", name: "weather", description: "", execute }] : [];
  const pages = { sender: await open(id, { tools }) };
  try {
    pages.otherTab = await open(id);
    const sent = pages.sender.send(message);
    await call("GET", "paused", id);
    pages.reloadedHalfway = await open(id);
    await call("POST", action, id);
    await sent;
    await assertAgree(pages);
    await eventually(() => {
      for (const page of Object.values(pages)) assert.equal(page.hasError(), fails);
    });
    if (hasTool) await eventually(() => assert.match(JSON.stringify(pages.sender.messages()), /Next answer/));
    assert.deepEqual(toolInputs, hasTool ? [{ city: "Oslo" }] : []);
    const shown = JSON.stringify(pages.sender.messages());
    for (const text of shows) assert.ok(shown.includes(JSON.stringify(text).slice(1, -1)), `missing: ${text}`);
    if (comparesStore) assert.deepEqual(comparable(await call("GET", "messages", id)), pages.sender.messages());
    pages.reloadedAfterEnd = await open(id);
    pages.replayed = await open(id, { replay: true });
    await assertAgree(pages);
    await assertErrors(pages, fails);

    await (regenerates ? pages.sender.regenerate() : pages.sender.send("Next"));
    assert.ok(!pages.sender.hasError());
    assert.match(JSON.stringify(pages.sender.messages().at(-1)), /Next answer/);
    pages.reloadedAfterNext = await open(id);
    await assertAgree(pages);
    await assertErrors(pages, false);
  } finally {
    for (const page of Object.values(pages)) page.close();
  }
}

let failures = 0;
const queue = JSON.parse(cases);
async function work() {
  while (queue.length > 0) {
    const next = queue.shift();
    const timeout = sleep(120_000).then(() => assert.fail("a request of the page did not end"));
    await Promise.race([check(next), timeout]).catch((error) => {
      failures++;
      console.log(`FAILED ${next.name} (${next.action}): ${error.message}`);
    });
  }
}
await Promise.all(Array.from({ length: 3 }, work));
process.exit(failures ? 1 : 0);
