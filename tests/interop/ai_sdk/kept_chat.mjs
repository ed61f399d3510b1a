// Mounts `useKeptChat` of docs/reference/ai-sdk.md with real React. test_ai_sdk.py saves it as documented.mjs.
// Each scenario starts after Bob has left a chat in which his question waits for Ann's answer.
import assert from "node:assert/strict";
import { setImmediate } from "node:timers/promises";
import { Chat } from "@ai-sdk/react";
import { createChat } from "durable-streams-cluster/ai-sdk";
import { createElement, Fragment, StrictMode, useEffect } from "react";
import { create } from "react-test-renderer";
import { ChatsProvider, useKeptChat } from "./documented.mjs";
import { eventually } from "./eventually.mjs";
import { Network } from "./network.mjs";
import {
  assertStored,
  callBackend,
  config,
  importTexts,
  newChatId,
  runAndExit,
  statusOf,
  storedMessages,
  textOf,
  turn,
  turns,
} from "./support.mjs";

const { version } = config;
const ANN_TURN = ["text hangs 0", "Answer to "];
const BOB_QUESTION = "approved_tool ends 2";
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

function ChatPage({ id, onRender }) {
  const chat = useKeptChat(id);
  useEffect(() => {
    onRender(chat);
  });
  return null;
}

/** Bob's browser tab with two chats, and Ann's `Chat` for the first one. */
class Team {
  id = newChatId(version);
  otherId = newChatId(version);
  ann = createChat(Chat, { id: this.id, fetch: new Network({ version }).fetch });
  root = create(null);
  /** The hook's results in the committed renders of the visible chat. */
  renders = [];
  /** Settles when Bob's question has been answered or dropped. */
  sending;

  /** With `remounts`, each chat gets a new component, as with most routers. */
  constructor(mode, { remounts }) {
    this.mode = mode;
    this.remounts = remounts;
    this.logIn("bob");
  }

  get chat() {
    return this.renders.at(-1);
  }

  logIn(user) {
    this.user = user;
    for (const id of [this.id, this.otherId]) networks.set(id, new Network({ version, user }));
  }

  open(id) {
    const renders = [];
    this.renders = renders;
    const onRender = (chat) => renders.push(chat);
    const page = createElement(ChatPage, { key: this.remounts ? id : "page", id, onRender });
    const provider = createElement(ChatsProvider, { key: JSON.stringify(["team", this.user]) }, page);
    this.root.update(createElement(this.mode, null, provider));
  }

  waitFor(texts, status = "ready") {
    return eventually(() => {
      const { chat } = this;
      assert.deepEqual([chat.messages.map(textOf), chat.status, chat.connection], [texts, status, "connected"]);
    });
  }

  async leaveDuringWait() {
    await importTexts(this.otherId, turns(1));
    this.ann.sendMessage({ text: ANN_TURN[0] });
    this.open(this.id);
    await this.waitFor(ANN_TURN, "streaming");
    const poll = networks.get(this.id).holdRequests("history");
    this.sending = this.chat.sendMessage({ text: BOB_QUESTION });
    await poll.reached;
    this.open(this.otherId);
    await this.waitFor(turns(1));
    poll.release();
  }

  /** Change the chat between two polls of the wait, and return when Bob's `Chat` has loaded the change. */
  changeBetweenPolls(change) {
    return new Promise((resolve) => {
      networks.get(this.id).interceptOnce("history", async (forward) => {
        await change();
        const history = await (await forward()).json();
        // The body is in memory, so the page needs only microtasks to apply it.
        resolve(setImmediate());
        return Response.json(history);
      });
    });
  }

  /** Replace Ann's running answer with one that ends the wait with an error. Return the stored texts. */
  async failWait(text) {
    await this.changeBetweenPolls(() => this.ann.sendMessage({ text }));
    return (await storedMessages(this.id)).map(textOf);
  }

  approve() {
    const call = this.chat.messages.flatMap(({ parts }) => parts).find(({ state }) => state === "approval-requested");
    return this.chat.addToolApprovalResponse({ id: call.approval.id, approved: true });
  }

  /** Approve the call of Bob's answer, and check that his question is shown and stored once. */
  async finishOwnAnswer(earlierTexts) {
    await eventually(() => {
      assert.deepEqual(this.chat.messages.map(textOf), [...earlierTexts, BOB_QUESTION, ""]);
      return this.approve();
    });
    const texts = [...earlierTexts, ...turn(BOB_QUESTION)];
    await this.waitFor(texts);
    await assertStored(this.id, texts);
    this.assertAlwaysShowsQuestion(1);
  }

  assertAlwaysShowsQuestion(count) {
    for (const { messages } of this.renders) {
      assert.equal(messages.filter((message) => textOf(message) === BOB_QUESTION).length, count);
    }
  }
}

const scenarios = {
  async "shows the question on a return during the wait"(team) {
    await eventually(() => assert.ok(!polls.get(team.otherId).aborted));
    team.open(team.id);
    await team.waitFor([...ANN_TURN, BOB_QUESTION], "submitted");
    assert.ok(polls.get(team.otherId).aborted, "the hidden chat is still connected");
    await team.ann.stop();
    await team.finishOwnAnswer(ANN_TURN);
  },

  async "shows the question and its error on a return after the wait has failed"(team) {
    const texts = await team.failWait("text errs 1");
    team.open(team.id);
    await team.waitFor([...texts, BOB_QUESTION], "error");
    assert.match(team.renders[0].error.message, /was not sent/);
    await assertStored(team.id, texts);
    team.chat.regenerate();
    await team.finishOwnAnswer(texts);
  },

  async "approves a call of the user's own answer, which has started while the chat was hidden"(team) {
    await team.ann.stop();
    await eventually(async () => assert.equal(statusOf(await storedMessages(team.id)), "finished"));
    team.open(team.id);
    await team.finishOwnAnswer(ANN_TURN);
  },

  async "approves the other member's call that has ended the wait"(team) {
    const texts = await team.failWait("approved_tool ends 4");
    team.open(team.id);
    await team.waitFor([...texts, BOB_QUESTION], "error");
    await team.approve();
    await team.waitFor([...ANN_TURN, ...turn("approved_tool ends 4"), BOB_QUESTION], "error");
  },

  async "keeps the question of a chat that was deleted while it was hidden"(team) {
    await team.changeBetweenPolls(() => callBackend(`/api/chat/${team.id}`, { method: "DELETE" }));
    team.open(team.id);
    await team.waitFor([BOB_QUESTION], "error");
    assert.equal(team.chat.error.message, "The chat was deleted.");
    await assertStored(team.id, []);
  },

  async "does not send the question under the next login"(team) {
    team.logIn("carol");
    team.open(team.otherId);
    await team.waitFor(turns(1));
    await team.ann.stop();
    await team.sending;
    await assertStored(team.id, ANN_TURN);
  },

  async "shows no unsent question to the next user"(team) {
    const texts = await team.failWait("approved_tool ends 4");
    team.logIn("carol");
    team.open(team.id);
    await team.waitFor(texts);
    team.assertAlwaysShowsQuestion(0);
  },
};

function createTest(name, scenario, team) {
  async function run() {
    await team.leaveDuringWait();
    await scenario(team);
  }
  return { name, run, close: () => team.root.unmount() };
}

await runAndExit(
  Object.entries(scenarios).flatMap(([name, scenario]) => [
    createTest(name, scenario, new Team(Fragment, { remounts: false })),
    createTest(`${name} in StrictMode`, scenario, new Team(StrictMode, { remounts: true })),
  ]),
);
