// Mounts the hook of docs/reference/ai-sdk.md with real React. test_ai_sdk.py saves it as documented.mjs.
import assert from "node:assert/strict";
import { createElement, Fragment, StrictMode, useEffect, useRef } from "react";
import { create } from "react-test-renderer";
import { useStoredChat } from "./documented.mjs";
import { eventually } from "./eventually.mjs";
import { Network } from "./network.mjs";
import {
  assertStored,
  importTexts,
  newChatId,
  question,
  runAndExit,
  statusOf,
  storedMessages,
  textOf,
  turns,
} from "./support.mjs";

/** The network of each chat, by its ID. */
const networks = new Map();
/** The abort signal of each chat's last long poll. */
const polls = new Map();

// The documented code uses the global `fetch` with relative URLs, as in a browser.
const fetchAbsolute = globalThis.fetch;
globalThis.fetch = (url, init) => {
  if (!url.startsWith("/")) return fetchAbsolute(url, init);
  const id = url === "/api/chat" ? JSON.parse(init.body).id : url.split(/[/?]/)[3];
  if (url.includes("/changes")) polls.set(id, init.signal);
  return networks.get(id).fetch(url, init);
};

async function createStoredChat(texts) {
  const id = newChatId(7);
  networks.set(id, new Network());
  await importTexts(id, texts);
  return id;
}

/** Send a message on mount. The effect of a child runs before its parent connects the chat. */
function Suggestion({ text, sendMessage }) {
  const isSent = useRef(false);
  useEffect(() => {
    if (!isSent.current) sendMessage({ text });
    isSent.current = true;
  }, [text, sendMessage]);
  return null;
}

function ChatPage({ id, suggestion, view }) {
  const chat = useStoredChat(id);
  useEffect(() => {
    view.chat = chat;
    // Every chat of these tests has stored messages.
    view.hasLookedEmpty ||= chat.connection === "connected" && chat.messages.length === 0;
  });
  return suggestion ? createElement(Suggestion, { text: suggestion, sendMessage: chat.sendMessage }) : null;
}

/** A React root. `chat` is the hook's result in the last committed render. */
class View {
  root = create(null);
  hasLookedEmpty = false;

  constructor(mode) {
    this.mode = mode;
  }

  render(props) {
    this.root.update(createElement(this.mode, null, createElement(ChatPage, { ...props, view: this })));
  }

  waitFor(texts, status = "ready", connection = "connected") {
    return eventually(() => {
      const { chat } = this;
      assert.deepEqual([chat.messages.map(textOf), chat.status, chat.connection], [texts, status, connection]);
    });
  }
}

const scenarios = {
  async "loads once, sends, follows changes and disconnects"(view) {
    const id = await createStoredChat(turns(0));
    view.render({ id });
    await view.waitFor(turns(0));
    assert.equal(networks.get(id).count("history"), 1);
    await view.chat.sendMessage({ text: question(1) });
    await view.waitFor(turns(0, 1));
    await importTexts(id, turns(2));
    await view.waitFor(turns(2));
    await eventually(() => assert.ok(!polls.get(id).aborted));
    view.root.unmount();
    await eventually(() => assert.ok(polls.get(id).aborted));
  },

  async "keeps the history when a mount effect sends a message"(view) {
    const id = await createStoredChat(turns(0, 1));
    const history = networks.get(id).holdResponses("history");
    view.render({ id, suggestion: question(2) });
    await view.waitFor([question(2)], "submitted", "loading");
    history.release();
    await view.waitFor(turns(0, 1, 2));
    await assertStored(id, turns(0, 1, 2));
    assert.equal(statusOf(await storedMessages(id)), "finished");
  },

  async "leaves an answer running when the chat ID changes"(view) {
    const first = await createStoredChat(turns(0));
    const second = await createStoredChat(turns(1));
    const unfinished = [...turns(0), "text hangs 2", "Answer to "];
    view.render({ id: first, suggestion: "text hangs 2" });
    await view.waitFor(unfinished, "streaming");

    const history = networks.get(second).holdResponses("history");
    view.render({ id: second });
    await view.waitFor([], "ready", "loading");
    view.chat.sendMessage({ text: question(3) });
    history.release();
    await view.waitFor(turns(1, 3));
    await assertStored(second, turns(1, 3));

    view.render({ id: first });
    await view.waitFor(unfinished, "streaming");
    await view.chat.stop();
    await eventually(async () => assert.equal(statusOf(await storedMessages(first)), "stopped"));
    await view.waitFor(unfinished);
    assert.ok(!view.hasLookedEmpty, "a chat was connected before its history had arrived");
  },
};

await runAndExit(
  Object.entries(scenarios).flatMap(([name, run]) => [
    { name, run: () => run(new View(Fragment)) },
    { name: `${name} in StrictMode`, run: () => run(new View(StrictMode)) },
  ]),
);
