// Mounts `useKeptChat` of docs/reference/tanstack-ai.md, which the caller saves as hook.mjs, against a backend process.
// Usage: node kept-chats.test.mjs python|typescript BACKEND_URL
import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { test } from "node:test";
import { createElement, Fragment, StrictMode, useEffect } from "react";
import { create } from "react-test-renderer";
import { callStatesOf, question, textOf } from "./application.mjs";
import { eventually } from "./eventually.mjs";
import { ChatsProvider, useKeptChat } from "./hook.mjs";

const [language, backend] = process.argv.slice(2);
const { fetch: realFetch } = globalThis;
/** With this ID, the Python backend runs an agent that has tools. */
const CHAT_ID = "agent";
const CHAT_PATH = `/chats/${CHAT_ID}`;
const ANNS_TURN = ["text-hangs", "An "];
const FAILURE = "The answer was interrupted.";
const NOT_SENT = "Your message was not sent, because another member's answer had not finished. Send it again.";

function ChatPage({ id, onRender }) {
  const chat = useKeptChat(id);
  useEffect(() => onRender(chat));
  return null;
}

/** Bob's browser tab, and the requests of Ann, who is another member of his tenant. */
class Team {
  tenant = randomUUID();
  user = "bob";
  /** The latest result of the hook. */
  chat;
  /** Settles when the question of `startWait` has been sent or dropped. */
  sending;
  /** The statuses of the tab's POST requests. */
  statuses = [];
  /** The tab's requests to the chat that are in flight. */
  requestCount = 0;
  network = (_init, send) => send();
  #root = create(null);
  #wrapper;

  constructor(t, wrapper) {
    this.#wrapper = wrapper;
    t.mock.method(globalThis, "fetch", (target, init) => this.#fetch(target.replace("/api/chat", "/chats"), init));
    t.after(() => this.#root.unmount());
  }

  async #fetch(path, init) {
    const send = () => this.#request(this.user, path, init);
    if (!path.startsWith(CHAT_PATH)) return send();
    this.requestCount++;
    try {
      const response = await this.network(init, send);
      if (init.method === "POST") this.statuses.push(response.status);
      return response;
    } finally {
      this.requestCount--;
    }
  }

  #request(user, path, init) {
    const cookie = `tenant=${this.tenant}; user=${user}`;
    const headers = { cookie, "content-type": "application/json", "request-id": randomUUID() };
    return realFetch(backend + path, { ...init, headers });
  }

  async requestAsAnn(method, path = "", body = undefined) {
    const response = await this.#request("ann", CHAT_PATH + path, { method, body: JSON.stringify(body) });
    assert.ok(response.ok);
    return response.status === 204 ? undefined : response.json();
  }

  askAsAnn(text) {
    return this.requestAsAnn("POST", "", {
      messages: [question(randomUUID(), text)],
      lastResponseId: "",
      removedIds: [],
    });
  }

  async stopAsAnn() {
    const { responseId } = await this.requestAsAnn("GET");
    await this.requestAsAnn("POST", `/stop/${responseId}`);
  }

  /** Let Ann replace her answer with one that ends at an approval. The tab misses the stop in between. */
  async failWait() {
    const resume = this.pauseNetwork();
    await this.askAsAnn("server_approval");
    await this.waitForUnfinishedAnswer();
    resume();
  }

  /** Hold the tab's new requests, and return the function that releases them. */
  pauseNetwork() {
    let resume;
    const resumed = new Promise((resolve) => (resume = resolve));
    this.network = (_init, send) => resumed.then(send);
    return resume;
  }

  async render(id) {
    let isRendered = false;
    const onRender = (chat) => {
      this.chat = chat;
      isRendered = true;
    };
    const page = createElement(ChatPage, { id, onRender });
    const provider = createElement(ChatsProvider, { key: JSON.stringify([this.tenant, this.user]) }, page);
    this.#root.update(createElement(this.#wrapper, null, provider));
    await eventually(() => assert.ok(isRendered));
  }

  async visit(id = CHAT_ID) {
    await this.render(id);
    await eventually(() => assert.ok(this.chat.isLoaded));
  }

  async approve() {
    await eventually(() => assert.ok(this.chat.interrupts.length === 1 && !this.chat.isLoading));
    const [interrupt] = this.chat.interrupts;
    if (language === "typescript") {
      interrupt.resolveInterrupt(true);
    } else {
      this.chat.resumeInterruptsUnsafe([
        { interruptId: interrupt.id, status: "resolved", payload: { approved: true } },
      ]);
    }
  }

  waitForUnfinishedAnswer() {
    return eventually(async () => assert.equal((await this.requestAsAnn("GET")).answerState, "unfinished"));
  }

  waitUntilDisconnected() {
    return eventually(() => assert.equal(this.requestCount, 0));
  }

  waitUntilIdle(texts, errorText) {
    return eventually(() => {
      const { messages, error, isLoading, sessionGenerating, status } = this.chat;
      assert.deepEqual([textOf(messages), error?.message], [texts, errorText]);
      assert.ok(!isLoading && !sessionGenerating);
      assert.match(status, /ready|error/);
    });
  }
}

/** Let Bob ask during Ann's answer. */
async function startWait(t, wrapper, text = "my text") {
  const team = new Team(t, wrapper);
  await team.askAsAnn("text-hangs");
  await team.visit();
  await eventually(() => assert.deepEqual(textOf(team.chat.messages), ANNS_TURN));
  team.sending = team.chat.sendMessage(text);
  await eventually(() => assert.deepEqual(team.statuses, [423]));
  return team;
}

/** Let Bob ask during Ann's answer, and switch to another chat. */
async function leaveDuringWait(t, wrapper, text) {
  const team = await startWait(t, wrapper, text);
  await team.visit("other");
  await team.waitUntilIdle([]);
  return team;
}

for (const [mode, wrapper] of Object.entries({ "with StrictMode": StrictMode, "without StrictMode": Fragment })) {
  test(`a member returns during the wait, and approves their own answer, ${mode}`, async (t) => {
    const team = await leaveDuringWait(t, wrapper, "server_approval");
    await team.visit();
    await eventually(() => assert.deepEqual(textOf(team.chat.messages), [...ANNS_TURN, "server_approval"]));
    await team.stopAsAnn();
    await team.approve();
    await team.waitUntilIdle([...ANNS_TURN, "server_approval", "An answer"]);
    assert.deepEqual(team.statuses, [423, 202, 202]);
  });

  test(`a member returns to a busy chat, and stops only the wait, ${mode}`, async (t) => {
    const team = await leaveDuringWait(t, wrapper);
    await team.visit();
    await eventually(() => assert.ok(textOf(team.chat.messages).includes("my text") && team.chat.sessionGenerating));
    await team.chat.stop();
    await team.stopAsAnn();
    await team.waitUntilIdle([...ANNS_TURN, "my text"], NOT_SENT);
    assert.deepEqual(team.statuses, [423]);
  });

  test(`a member returns twice after the wait has failed, ${mode}`, async (t) => {
    const team = await leaveDuringWait(t, wrapper);
    await team.failWait();
    await team.waitUntilDisconnected();
    const texts = [...ANNS_TURN, "server_approval"];
    await team.visit();
    await team.waitUntilIdle([...texts, "my text"], NOT_SENT);
    await team.visit("other");
    await team.visit();
    await team.approve();
    await team.waitUntilIdle([...texts, "An answer", "my text"], NOT_SENT);
    await team.chat.reload();
    await team.waitUntilIdle([...texts, "An answer", "my text", "An answer"]);
  });

  test(`a member returns at an approval of their own answer, ${mode}`, async (t) => {
    const team = await leaveDuringWait(t, wrapper, "server_approval");
    await team.stopAsAnn();
    await team.waitForUnfinishedAnswer();
    await team.waitUntilDisconnected();
    await team.visit();
    await team.approve();
    await team.waitUntilIdle([...ANNS_TURN, "server_approval", "An answer"]);
  });

  test(`a member returns to a chat that was deleted after the wait, ${mode}`, async (t) => {
    const team = await leaveDuringWait(t, wrapper);
    await team.stopAsAnn();
    await eventually(() => assert.deepEqual(team.statuses, [423, 202]));
    await team.requestAsAnn("DELETE");
    await team.visit();
    assert.deepEqual(textOf(team.chat.messages), []);
    await team.waitUntilIdle([]);
  });

  test(`a member returns to the error of a question that was refused after the wait, ${mode}`, async (t) => {
    const team = await leaveDuringWait(t, wrapper);
    team.network = ({ method }, send) => (method === "POST" ? new Response("No credit.", { status: 402 }) : send());
    await team.stopAsAnn();
    await eventually(() => assert.deepEqual(team.statuses, [423, 402]));
    await team.visit();
    await team.waitUntilIdle(ANNS_TURN, "No credit.");
  });

  test(`a question that is sent before the chat has loaded again keeps the waiting one, ${mode}`, async (t) => {
    const team = await leaveDuringWait(t, wrapper);
    const resume = team.pauseNetwork();
    await team.render(CHAT_ID);
    team.chat.sendMessage("more text");
    resume();
    await eventually(() => assert.deepEqual(textOf(team.chat.messages).slice(-2), ["my text", "more text"]));
    await team.stopAsAnn();
    await team.waitUntilIdle([...ANNS_TURN, "my text", "more text", "An answer"]);
  });

  test(`a waiting question is not sent under the next login, ${mode}`, async (t) => {
    const team = await leaveDuringWait(t, wrapper);
    team.user = "carl";
    await team.visit("other");
    await team.stopAsAnn();
    await team.sending;
    assert.deepEqual(team.statuses, [423]);
    await team.visit();
    await team.waitUntilIdle(ANNS_TURN);
  });

  test(`further questions wait with the first one, also after a switch of chats, ${mode}`, async (t) => {
    const team = await startWait(t, wrapper);
    team.chat.sendMessage("second text");
    team.chat.sendMessage("third text");
    const questions = ["my text", "second text", "third text"];
    await eventually(() => assert.deepEqual(textOf(team.chat.messages), [...ANNS_TURN, ...questions]));
    await team.visit("other");
    assert.equal((await team.requestAsAnn("GET")).answerState, "running");
    await team.stopAsAnn();
    await team.visit();
    await team.waitUntilIdle([...ANNS_TURN, ...questions, "An answer"]);
  });

  test(`a returning member's status ends although the answer is complete in the next history, ${mode}`, async (t) => {
    const team = await leaveDuringWait(t, wrapper);
    await team.visit();
    await eventually(() => assert.deepEqual(textOf(team.chat.messages), [...ANNS_TURN, "my text"]));
    const completed = Promise.withResolvers();
    team.network = async (init, send) => {
      if (init.method !== "POST" && team.statuses.at(-1) !== 423) await completed.promise;
      return send();
    };
    await team.stopAsAnn();
    await eventually(async () => assert.equal(textOf((await team.requestAsAnn("GET")).messages).at(-1), "An answer"));
    completed.resolve();
    await team.waitUntilIdle([...ANNS_TURN, "my text", "An answer"]);
  });

  test(`further questions stay unsent with the first one, ${mode}`, async (t) => {
    const team = await startWait(t, wrapper);
    team.chat.sendMessage("second text");
    team.chat.sendMessage("third text");
    await eventually(() => assert.deepEqual(team.statuses, [423, 423]));
    await team.failWait();
    await team.waitUntilIdle([...ANNS_TURN, "server_approval", "my text", "second text", "third text"], NOT_SENT);
  });

  test(`a question replaces the user's running answer, ${mode}`, async (t) => {
    const team = new Team(t, wrapper);
    await team.visit();
    team.chat.sendMessage("text-hangs");
    await eventually(() => assert.deepEqual(textOf(team.chat.messages), ["text-hangs", "An "]));
    team.chat.sendMessage("text");
    await team.waitUntilIdle(["text-hangs", "An ", "text", "An answer"]);
  });

  test(`the next user sees no unsent question, ${mode}`, async (t) => {
    const team = await leaveDuringWait(t, wrapper);
    await team.failWait();
    await team.visit();
    await team.waitUntilIdle([...ANNS_TURN, "server_approval", "my text"], NOT_SENT);
    team.user = "carl";
    await team.visit();
    await team.waitUntilIdle([...ANNS_TURN, "server_approval"]);
  });
}

for (const losesReply of [false, true]) {
  test(`a user continues an answer that fails after an approval${losesReply ? " whose reply is lost" : ""}`, async (t) => {
    const team = new Team(t, Fragment);
    await team.visit();
    await team.chat.sendMessage("failing server_approval");
    team.network = async ({ body }, send) => {
      const response = await send();
      if (!losesReply || !body?.includes('"resume"')) return response;
      await team.waitForUnfinishedAnswer();
      throw new TypeError("offline");
    };
    await team.approve();
    await team.waitUntilIdle(["failing server_approval", "An "], FAILURE);
    await eventually(() =>
      assert.deepEqual([team.chat.interrupts, callStatesOf(team.chat.messages)], [[], ["complete"]]),
    );
    await team.chat.sendMessage("text");
    await team.waitUntilIdle(["failing server_approval", "An ", "text", "An answer"]);
  });
}

test("a stop that is redirected to a login page is retried", async (t) => {
  const team = new Team(t, Fragment);
  await team.visit();
  team.chat.sendMessage("text-hangs");
  await eventually(() => assert.deepEqual(textOf(team.chat.messages), ["text-hangs", "An "]));
  team.network = ({ method }, send) => {
    return method === "POST" && !team.statuses.includes(200) ? new Response("Log in") : send();
  };
  await team.chat.stop();
  assert.deepEqual(team.statuses, [202, 200, 204]);
  await team.waitUntilIdle(["text-hangs", "An "]);
});
