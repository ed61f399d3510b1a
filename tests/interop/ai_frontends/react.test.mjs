// Mounts the hook of docs/reference/tanstack-ai.md, which the caller saves as hook.mjs.
// Usage: node react.test.mjs CLUSTER_URL
import assert from "node:assert/strict";
import { test } from "node:test";
import { Cluster } from "durable-streams-cluster/server";
import { createElement, Fragment, StrictMode, useEffect } from "react";
import { create } from "react-test-renderer";
import { API, Application, textOf, url } from "./application.mjs";
import { eventually } from "./eventually.mjs";
import { useStoredChat } from "./hook.mjs";

/** Start a backend at the relative URL that the hook uses. */
function startApplication(t) {
  const app = new Application(t, { cluster: new Cluster({ url, fetch }) });
  const { fetch: realFetch } = globalThis;
  t.mock.method(globalThis, "fetch", (target, init) => {
    return String(target).startsWith("/")
      ? app.chats(new Request(new URL(target, API), init))
      : realFetch(target, init);
  });
  return app;
}

/** Mount a page, and return its latest result of the hook. It sends a question as soon as `shouldSend` is true. */
function mount(t, wrapper, shouldSend = () => false) {
  const page = { mountCount: 0, loadedCounts: [] };
  function Chat() {
    const chat = useStoredChat("chat");
    const isDue = shouldSend(chat);
    useEffect(() => {
      page.mountCount++;
    }, []);
    useEffect(() => {
      if (isDue) chat.sendMessage("text");
    }, [isDue, chat.sendMessage]);
    useEffect(() => {
      Object.assign(page, chat);
      if (chat.isLoaded) page.loadedCounts.push(chat.messages.length);
    });
    return null;
  }
  const root = create(createElement(wrapper, null, createElement(Chat)));
  page.unmount = () => root.unmount();
  t.after(page.unmount);
  return page;
}

function waitForAnswer(page, texts) {
  return eventually(() =>
    assert.deepEqual([textOf(page.messages), page.status, page.error], [texts, "ready", undefined]),
  );
}

test("a question from a mount effect lands after the history", async (t) => {
  const app = startApplication(t);
  const texts = [...(await app.seed(200)), "text", "An answer"];
  const page = mount(t, Fragment, () => true);
  await waitForAnswer(page, texts);
  assert.deepEqual(textOf(await app.messages()), texts);
});

for (const [mode, wrapper] of Object.entries({ "with StrictMode": StrictMode, "without StrictMode": Fragment })) {
  test(`an effect that waits for isLoaded sends once, ${mode}`, async (t) => {
    const app = startApplication(t);
    const texts = [...(await app.seed(200)), "text", "An answer"];
    const page = mount(t, wrapper, ({ isLoaded }) => isLoaded);
    await waitForAnswer(page, texts);
    assert.deepEqual(textOf(await app.messages()), texts);
    assert.equal(Math.min(...page.loadedCounts), 400);
    assert.equal(page.mountCount, wrapper === StrictMode ? 2 : 1);
  });

  test(`a question that waits for the history is not sent after an unmount, ${mode}`, async (t) => {
    const fetch = t.mock.method(globalThis, "fetch", async () => new Response(null, { status: 503 }));
    t.mock.method(console, "warn", () => {});
    const page = mount(t, wrapper);
    await eventually(() => assert.ok(page.sendMessage && fetch.mock.callCount() > 0));
    const sending = page.sendMessage("text");
    await eventually(() => assert.deepEqual(textOf(page.messages), ["text"]));
    page.unmount();
    await sending;
    const posts = fetch.mock.calls.filter(({ arguments: [, init] }) => init.method === "POST");
    assert.deepEqual(posts, []);
  });

  test(`a question during an answer is stored at once, ${mode}`, async (t) => {
    const app = startApplication(t);
    const page = mount(t, wrapper);
    await eventually(() => assert.ok(page.isLoaded));
    page.sendMessage("text-hangs");
    await eventually(() => assert.deepEqual(textOf(page.messages), ["text-hangs", "An "]));
    page.sendMessage("text");
    const texts = ["text-hangs", "An ", "text", "An answer"];
    await waitForAnswer(page, texts);
    assert.deepEqual(textOf(await app.messages()), texts);
  });

  test(`a page shows a stored failure until another tab continues, ${mode}`, async (t) => {
    const other = await startApplication(t).open();
    await other.sendMessage("failure");
    const page = mount(t, wrapper);
    await eventually(() => assert.equal(page.error.message, "The answer was interrupted."));
    await other.reload();
    other.sendMessage("text-hangs");
    await eventually(() => assert.equal(textOf(page.messages).length, 4));
    await page.stop();
    await waitForAnswer(page, ["failure", "An ", "text-hangs", "An "]);
  });
}
