// A live query that joins the rows of a stream with the rows of an HTTP endpoint.

import { QueryClient } from "@tanstack/query-core"
import { queryCollectionOptions } from "@tanstack/query-db-collection"
import { useLiveQuery } from "@tanstack/react-db"
import { createCollection, createStateSchema, createStreamDB, eq } from "@durable-streams/state/db"
import { useState } from "react"
import { createRoot } from "react-dom/client"

const passthroughSchema = { "~standard": { version: 1, vendor: "board", validate: (value) => ({ value }) } }
const team = createStateSchema({ members: { schema: passthroughSchema, type: "member", primaryKey: "id" } })

const tasks = createCollection(
  queryCollectionOptions({
    queryKey: ["tasks"],
    queryFn: async () => (await fetch("/api/tasks")).json(),
    queryClient: new QueryClient(),
    getKey: (task) => task.id,
  }),
)

const db = createStreamDB({
  streamOptions: { url: `${location.origin}/streams/team`, contentType: "application/json" },
  state: team,
  actions: ({ db: streamDb }) => ({
    // An optimistic update: the page applies it immediately, and rolls it back if the server rejects it.
    assign: {
      onMutate: (member) => {
        const members = streamDb.collections.members
        members.has(member.id) ? members.update(member.id, (draft) => Object.assign(draft, member)) : members.insert(member)
      },
      mutationFn: async (member) => {
        const txid = crypto.randomUUID()
        await send(team.members.upsert({ value: member, headers: { txid } }))
        await streamDb.utils.awaitTxId(txid)
      },
    },
  }),
})

async function send(...events) {
  const response = await fetch("/api/members", {
    method: "POST",
    headers: { "content-type": "application/json" },
    body: JSON.stringify(events),
    keepalive: true,
  })
  if (!response.ok) throw new Error(await response.text())
}

const me = (sessionStorage.me ??= crypto.randomUUID())
addEventListener("pagehide", () => send(team.members.delete({ key: me, oldValue: { id: me } })))

function Board() {
  const [name, setName] = useState(sessionStorage.name ?? "Me")
  const { data } = useLiveQuery((query) =>
    query
      .from({ task: tasks })
      .join({ member: db.collections.members }, ({ task, member }) => eq(task.id, member.task))
      .select(({ task, member }) => ({ task: task.id, title: task.title, id: member?.id, name: member?.name, isAgent: member?.is_agent })),
  )
  const board = Map.groupBy(data, (row) => row.task)
  return (
    <>
      <label>
        I am <input value={name} onChange={(event) => setName((sessionStorage.name = event.target.value))} />, and I am working on:
      </label>
      <ul>
        {[...board].sort().map(([task, rows]) => (
          <li key={task} onClick={() => db.actions.assign({ id: me, name, task, is_agent: false })}>
            <b>{rows[0].title}</b>
            {rows.filter((row) => row.id).map((row) => (
              <span key={row.id} className={row.id === me ? "me" : row.isAgent ? "agent" : ""}>{row.name}</span>
            ))}
          </li>
        ))}
      </ul>
    </>
  )
}

await db.preload()
createRoot(document.querySelector("#root")).render(<Board />)
