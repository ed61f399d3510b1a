// Two live databases: the tasks, which the connector copies from Postgres, and the team of users and agents.
// Every action on a task is optimistic. The page applies it immediately, keeps it until its transaction ID arrives in
// the stream, and rolls it back if the server rejects it.

import { createStateSchema } from "@durable-streams/state/db"
import { connect } from "durable-streams-cluster"
import { connectStreamDB } from "durable-streams-cluster/stream-db"
import { fetchBehindProxy, reportConnection } from "examples-shared"

const REQUEST_TIMEOUT_MS = 10_000

export const orgs = { acme: "Acme", globex: "Globex" }
export const org = new URLSearchParams(location.search).get("org") ?? "acme"
const token = `demo-${org}` // A real page would get its token when the user logs in.

const schema = { "~standard": { version: 1, vendor: "board", validate: (value) => ({ value }) } } // Accepts any row.
const connection = connect({
  url: "/streams/",
  token: () => token,
  fetch: fetchBehindProxy,
  onStateChange(state) {
    reportConnection("streams", state)
    if (state === "connected") dispatchEvent(new Event("connected"))
  },
})

/** Send a request once. After a timeout, it may still take effect, and its change then arrives in the stream. */
export async function request(method, path, body, timeoutMs = REQUEST_TIMEOUT_MS) {
  const signal = AbortSignal.timeout(timeoutMs)
  const headers = { authorization: `Bearer ${token}`, "content-type": "application/json" }
  let response
  let result
  try {
    response = await fetch(`/api/${path}`, { method, headers, body: JSON.stringify(body), keepalive: true, signal })
    result = await response.json() // A proxy's error page is not JSON.
  } catch (cause) {
    throw new Error("The server is unavailable. Try again.", { cause })
  }
  if (!response.ok) throw new Error(result.detail ?? response.statusText)
  return result
}

export const postgres = connectStreamDB({
  connection,
  path: `presence/org/${org}/tasks`,
  // The library overwrites the `primaryKey` field with a string, so that field is not a column.
  state: createStateSchema({ tasks: { schema, type: "tasks", primaryKey: "_key" } }),
  actions: ({ db }) => {
    const commit =
      (method) =>
      async ({ id, ...columns }) => {
        const { txid } = await request(method, `tasks/${encodeURIComponent(id)}`, columns)
        // The change is committed, so it stays visible however long the connector is down.
        let hasArrived = false
        while (!hasArrived && !db.error) hasArrived = await db.utils.awaitTxId(txid)
      }
    const { tasks } = db.collections
    return {
      add: {
        onMutate: (task) => tasks.insert({ ...task, _key: task.id, done: false, created_at: new Date().toISOString() }),
        mutationFn: commit("POST"),
      },
      mark: {
        onMutate: ({ id, done }) =>
          tasks.update(id, (task) => {
            task.done = done
          }),
        mutationFn: commit("PATCH"),
      },
      remove: { onMutate: ({ id }) => tasks.delete(id), mutationFn: commit("DELETE") },
    }
  },
})

export const team = connectStreamDB({
  connection,
  path: `presence/org/${org}/team`,
  state: createStateSchema({ members: { schema, type: "member", primaryKey: "id" } }),
})
