// The page of test_recovery.py: a Yjs document and a database on one connection, and two chats.
import { createStateSchema } from "@durable-streams/state/db";
import { AbstractChat } from "ai";
import { connect } from "durable-streams-cluster";
import { createChat, directFetch } from "durable-streams-cluster/ai-sdk";
import { connectStreamDB } from "durable-streams-cluster/stream-db";
import { connectYjs } from "durable-streams-cluster/yjs";
import { Awareness } from "y-protocols/awareness";
import * as Y from "yjs";

const schema = { "~standard": { version: 1, vendor: "tests", validate: (value) => ({ value }) } };
const state = createStateSchema({ rows: { schema, type: "row", primaryKey: "id" } });
const token = async () => (await fetch("/token")).text();

class ChatState {
  status = "ready";
  messages = [];
  snapshot = structuredClone.bind(globalThis);

  pushMessage(message) {
    this.messages = [...this.messages, this.snapshot(message)];
  }

  replaceMessage(index, message) {
    this.messages = this.messages.with(index, this.snapshot(message));
  }
}

globalThis.openPage = async (url, path) => {
  const retries = [];
  const connection = connect({ url, token, onRetry: (error) => retries.push(error.message) });
  const actions = ({ db, stream }) => ({
    add: {
      onMutate: (id) => db.collections.rows.insert({ id }),
      async mutationFn(id) {
        await stream.append(JSON.stringify(state.rows.insert({ value: { id }, headers: { txid: id } })));
        await db.utils.awaitTxId(id);
      },
    },
  });
  const db = connectStreamDB({ connection, path, state, actions });
  await db.preload();

  async function openDocument(name) {
    const doc = new Y.Doc();
    const session = connectYjs({ connection, service: "test", name, doc, awareness: new Awareness(doc) });
    await session.whenSynced();
    return { session, text: doc.getText("text") };
  }

  return { connection, retries, db, openDocument };
};

/** Open a chat. With `url`, it reads its answers directly from that stream root. */
globalThis.openChat = (api, id, url) => {
  const fetch = url && directFetch({ url, token });
  const chat = createChat(AbstractChat, { id, api, fetch, state: new ChatState() });
  chat.connect();
  return chat;
};

globalThis.answerOf = (chat) => chat.messages[1]?.parts.find((part) => part.type === "text")?.text;

/** Leave as many idle connections to a server as the browser keeps. */
globalThis.fillPool = (url) => {
  const request = () => fetch(url, { cache: "no-store" }).then((response) => response.text());
  return Promise.all(Array.from({ length: 12 }, request));
};

globalThis.setHidden = (value) => {
  Object.defineProperty(document, "hidden", { value, configurable: true });
  document.dispatchEvent(new Event("visibilitychange"));
};

/** Return whether the browser would ask the user before leaving the page. */
globalThis.asksBeforeLeaving = () => !dispatchEvent(new Event("beforeunload", { cancelable: true }));
