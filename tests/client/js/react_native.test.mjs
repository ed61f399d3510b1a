// The code that runs on a page, with the global classes of React Native. react_native.mjs starts this script.
import assert from "node:assert/strict";
import { request } from "node:http";
import { Readable } from "node:stream";
import { test } from "node:test";
import { Chat } from "@ai-sdk/react";
import { stream } from "@durable-streams/client";
import { connect } from "durable-streams-cluster";
import { createChat, directFetch, syncChatList } from "durable-streams-cluster/ai-sdk";
import { chatConnection } from "durable-streams-cluster/tanstack";
import polyfill from "whatwg-fetch";
import { eventually } from "./eventually.mjs";

const [url, backend] = process.argv.slice(2);
const TEXT = "Grüße 🌍";

// A page that retries must not outlive its backend.
process.on("disconnect", () => process.exit(1));
process.channel.unref();

globalThis.Headers = polyfill.Headers;
globalThis.Request = polyfill.Request;
globalThis.Response = polyfill.Response;
delete AbortSignal.any;
delete AbortSignal.prototype.reason;
delete AbortSignal.prototype.throwIfAborted;
globalThis.fetch = () => assert.fail("the global fetch does not stream");

/** Like the response of `expo/fetch`, it does not extend `Response`. It is frozen, so that a modification fails. */
class NativeResponse {
  constructor(message) {
    this.status = message.statusCode;
    this.ok = this.status < 300;
    this.headers = new Headers(message.headers);
    this.body = Readable.toWeb(message);
    Object.freeze(this);
  }

  async text() {
    let text = "";
    for await (const chunk of this.body.pipeThrough(new TextDecoderStream())) text += chunk;
    return text;
  }

  async json() {
    return JSON.parse(await this.text());
  }
}

/** Like `expo/fetch`, it rejects with its own error instead of a `TypeError` or the signal's reason. */
function fetch(target, { method, headers, body, signal } = {}) {
  return new Promise((resolve, reject) => {
    request(target, { method, headers: Object.fromEntries(new Headers(headers)), signal, agent: false })
      .on("response", (message) => resolve(new NativeResponse(message)))
      .on("error", (error) => reject(new Error(`fetch failed: ${error.message}`)))
      .end(body);
  });
}

/** Return the options of a page, and check after the test that the page has retried nothing. */
function pageOptions(context) {
  const errors = [];
  context.after(() => assert.deepEqual(errors, []));
  return { fetch, onRetry: (error) => errors.push(error) };
}

async function write(method, path) {
  const headers = { "content-type": "application/json" };
  const response = await fetch(url + path, { method, headers, body: JSON.stringify(TEXT) });
  assert.ok(response.ok, await response.text());
}

for (const route of ["relayed", "direct"]) {
  test(`createChat loads, polls, sends, resumes and stops a ${route} answer`, async (context) => {
    const options = { ...pageOptions(context), id: route, api: `${backend}/${route}` };
    if (route === "direct") options.fetch = directFetch({ ...pageOptions(context), url });
    const textOf = (message) => message.parts.map((part) => part.text ?? "").join("");
    const viewOf = (chat) => [chat.status, chat.error, ...chat.messages.map(textOf)];
    const sender = createChat(Chat, options);
    const follower = createChat(Chat, options);
    context.after(sender.connect());
    const states = [];
    context.after(follower.connect((state) => states.push(state)));
    await eventually(() => assert.deepEqual(states.at(-1), "connected"));

    sender.sendMessage({ text: "Hi" });
    for (const chat of [sender, follower]) {
      await eventually(() => assert.deepEqual(viewOf(chat), ["streaming", undefined, "Hi", TEXT]));
    }
    await sender.stop();
    for (const chat of [sender, follower]) {
      await eventually(() => assert.deepEqual(chat.messages.at(-1).metadata.responseStatus, "stopped"));
      await eventually(() => assert.deepEqual(viewOf(chat), ["ready", undefined, "Hi", TEXT]));
    }
  });

  test(`chatConnection loads, sends, follows and stops a ${route} answer`, async (context) => {
    const api = `${backend}/tanstack/${route}`;
    const connection = chatConnection({ ...pageOptions(context), api, url: route === "direct" ? url : undefined });
    const subscription = new AbortController();
    context.after(() => subscription.abort());
    const events = [];
    (async () => {
      for await (const event of connection.subscribe(subscription.signal)) events.push(event);
    })().catch((error) => events.push(error));

    const question = { id: "q", role: "user", parts: [{ type: "text", content: "Hi" }] };
    await connection.send([question], {}, undefined, { runId: "run" });
    await eventually(() =>
      assert.deepEqual(events.find((event) => event.type === "TEXT_MESSAGE_CONTENT")?.delta, TEXT),
    );
    await connection.stop();
    await eventually(() => assert.ok(events.some((event) => event.type === "RUN_FINISHED")));
  });
}

test("syncChatList loads and follows the list", async (context) => {
  const options = { ...pageOptions(context), api: `${backend}/relayed` };
  const chat = createChat(Chat, { ...options, id: "listed" });
  let chats;
  context.after(syncChatList((list) => (chats = list), options));
  await eventually(() => assert.ok(Array.isArray(chats)));
  context.after(chat.connect());
  chat.sendMessage({ text: TEXT });
  await eventually(() => assert.deepEqual(chats.find(({ id }) => id === "listed")?.title, TEXT));
  await chat.stop();
});

for (const live of ["long-poll", "sse"]) {
  test(`the official client reads through a connection with ${live}`, async (context) => {
    await write("PUT", live);
    const connection = connect({ ...pageOptions(context), url });
    const response = await stream({ url: url + live, live, fetch: connection.fetch });
    const items = [];
    context.after(response.subscribeJson((batch) => items.push(...batch.items)));
    await eventually(() => assert.deepEqual(items, [TEXT]));
    await write("POST", live);
    await eventually(() => assert.deepEqual(items, [TEXT, TEXT]));
  });
}

test("a connection lists and follows streams", async (context) => {
  await write("PUT", "rooms/1");
  const connection = connect({ ...pageOptions(context), url });
  assert.equal((await connection.list("rooms/")).streams[0].path, "rooms/1");
  const events = connection.followStream("rooms/1");
  assert.deepEqual((await events.next()).value.data, [TEXT]);
  await events.return();
});

test("a response of a connection can be cloned, and each copy can be read once", async () => {
  await write("PUT", "cloned");
  const response = await connect({ url, fetch }).fetch(`${url}cloned`);
  const copy = response.clone();
  assert.deepEqual(await response.json(), [TEXT]);
  assert.deepEqual([response.bodyUsed, copy.bodyUsed], [true, false]);
  await assert.rejects(response.text(), TypeError);
  assert.equal(await (await copy.blob()).text(), JSON.stringify([TEXT]));
});

test("a connection responds with the errors of a missing stream and a logged-out user", async () => {
  const missing = await connect({ url, fetch }).fetch(`${url}missing?offset=-1&live=sse`);
  assert.equal(missing.status, 404);
  const loggedOut = await connect({ url, fetch, token: () => null }).fetch(`${url}missing`);
  assert.deepEqual([loggedOut.status, (await loggedOut.json()).error.code], [401, "logged_out"]);
});
