// The page of test_live_join.py: one tenant's todos, joined with their lists.
import { createLiveQueryCollection, createStateSchema, eq } from "@durable-streams/state/db";
import { connect } from "durable-streams-cluster";
import { connectStreamDB } from "durable-streams-cluster/stream-db";

const schema = { "~standard": { version: 1, vendor: "tests", validate: (value) => ({ value }) } };
const state = createStateSchema({
  lists: { schema, type: "lists", primaryKey: "_key" },
  todos: { schema, type: "todos", primaryKey: "_key" },
});

globalThis.openDatabase = async (root, path) => {
  const page = { errors: [], statuses: [], isLoggedOut: false };
  const token = async () => (page.isLoggedOut ? null : (await fetch("/token")).text());
  page.connection = connect({ url: root, token });
  const onError = (error) => page.errors.push(error.status);
  const db = connectStreamDB({ connection: page.connection, path, state, onError });
  const join = createLiveQueryCollection((query) =>
    query
      .from({ todo: db.collections.todos })
      .innerJoin({ list: db.collections.lists }, ({ todo, list }) => eq(todo.list_id, list.id))
      .orderBy(({ todo }) => todo.id),
  );
  join.on("status:change", ({ status }) => page.statuses.push(status));
  join.subscribeChanges(() => {
    const lines = join.toArray.map(({ todo, list }) => `${todo.id} ${todo.title} ${list.name}`);
    document.body.textContent = lines.join(",");
  });
  await db.preload();
  globalThis.page = page;
};
