// Two live databases: the tasks, which the connector copies from Postgres, and the team of users and agents.
// Every action is optimistic. The page applies it immediately, keeps it until its transaction ID arrives in the stream,
// and rolls it back if the server rejects it.

import { createStateSchema } from "@durable-streams/state/db"
import { connect } from "durable-streams-cluster"
import { connectStreamDB } from "durable-streams-cluster/stream-db"

export const orgs = { acme: "Acme", globex: "Globex" }
export const org = new URLSearchParams(location.search).get("org") ?? "acme"
const token = `demo-${org}` // A real page would get its token when the user logs in.

const schema = { "~standard": { version: 1, vendor: "board", validate: (value) => ({ value }) } } // Accepts any row.
const connection = connect({ url: "/streams/", token: () => token })

async function request(method, path, body) {
  const headers = { authorization: `Bearer ${token}`, "content-type": "application/json" }
  const response = await fetch(`/api/${path}`, { method, headers, body: JSON.stringify(body), keepalive: true })
  if (response.ok) return response.json()
  const { detail = response.statusText } = await response.json().catch(() => ({}))
  throw new Error(`Rolled back: ${detail}`)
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
        await db.utils.awaitTxId(txid)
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

const teamState = createStateSchema({ members: { schema, type: "member", primaryKey: "id" } })

export const team = connectStreamDB({
  connection,
  path: `presence/org/${org}/team`,
  state: teamState,
  actions: ({ db }) => ({
    assign: {
      onMutate: (member) => {
        const { members } = db.collections
        members.has(member.id)
          ? members.update(member.id, (draft) => Object.assign(draft, member))
          : members.insert(member)
      },
      mutationFn: async (member) => {
        const txid = crypto.randomUUID()
        await request("POST", "members", [teamState.members.upsert({ value: member, headers: { txid } })])
        await db.utils.awaitTxId(txid)
      },
    },
  }),
})

sessionStorage.me ??= crypto.randomUUID()
export const me = sessionStorage.me
addEventListener("pagehide", () =>
  request("POST", "members", [teamState.members.delete({ key: me, oldValue: { id: me } })]),
)
