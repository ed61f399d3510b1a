// One live query that joins the rows of a Postgres table with the rows that users and agents write to a stream.

import { eq } from "@durable-streams/state/db"
import { useLiveQuery } from "@tanstack/react-db"
import { useState } from "react"
import { createRoot } from "react-dom/client"
import { me, org, orgs, postgres, team } from "./db.js"

function groupByTask(rows) {
  const groups = new Map()
  for (const row of rows) {
    if (!groups.has(row.task.id)) groups.set(row.task.id, [])
    groups.get(row.task.id).push(row)
  }
  return [...groups.values()]
}

function Board() {
  const { data: rows, isError } = useLiveQuery((query) =>
    query
      .from({ task: postgres.collections.tasks })
      .leftJoin({ member: team.collections.members }, ({ task, member }) => eq(task.id, member.task))
      .orderBy(({ task }) => task.created_at)
      .orderBy(({ task }) => task.id),
  )
  const [name, setName] = useState(sessionStorage.name ?? "Me")
  const [error, setError] = useState()

  function run(action, argument) {
    setError()
    action(argument).isPersisted.promise.catch((cause) => setError(cause.message))
  }

  function rename(event) {
    sessionStorage.name = event.target.value
    setName(event.target.value)
  }

  function addTask(event) {
    event.preventDefault()
    run(postgres.actions.add, { id: crypto.randomUUID(), title: event.target.elements.title.value })
    event.target.reset()
  }

  return (
    <>
      <aside>
        <span className="brand">Presence Board</span>
        <nav>
          {Object.entries(orgs).map(([id, label]) => (
            <a key={id} href={`/?org=${id}`} aria-current={id === org}>
              {label}
            </a>
          ))}
        </nav>
        <label>
          <small>Your name</small>
          <input name="name" value={name} onChange={rename} />
        </label>
        <small>Try these in psql. The terminal shows how to connect.</small>
        <code>UPDATE tasks SET done = true WHERE id = '1';</code>
        <code>INSERT INTO tasks (org_id, title) VALUES ('{org}', 'Ship it');</code>
        <code>UPDATE tasks SET org_id = 'globex' WHERE id = '2';</code>
        <code>TRUNCATE tasks;</code>
      </aside>
      <main>
        <h1>Who works on what at {orgs[org]}</h1>
        <p>Tasks come from Postgres, and people and agents from a stream. Click a task to join it.</p>
        <ul>
          {groupByTask(rows).map((group) => {
            const { id, title, done, $synced } = group[0].task
            return (
              <li key={id} aria-busy={!$synced}>
                <input
                  type="checkbox"
                  aria-label="Done"
                  checked={done}
                  onChange={() => run(postgres.actions.mark, { id, done: !done })}
                />
                <button
                  type="button"
                  className="title"
                  onClick={() => run(team.actions.assign, { id: me, name, task: id })}
                >
                  {title}
                </button>
                {group.map(
                  ({ member }) =>
                    member && (
                      <span key={member.id} className={member.id === me ? "me" : member.is_agent ? "agent" : ""}>
                        <b>{member.name}</b> {member.activity}
                      </span>
                    ),
                )}
                <button
                  type="button"
                  className="remove"
                  aria-label="Delete"
                  onClick={() => run(postgres.actions.remove, { id })}
                >
                  ×
                </button>
              </li>
            )
          })}
        </ul>
        <form onSubmit={addTask}>
          <input
            name="title"
            placeholder="Add a task. Postgres rejects a duplicate title."
            autoComplete="off"
            required
          />
          <button type="submit">Add</button>
        </form>
        {isError && <p role="alert">The board has stopped: {(postgres.error ?? team.error)?.message}</p>}
        {error && <p role="alert">{error}</p>}
      </main>
    </>
  )
}

await Promise.allSettled([postgres.preload(), team.preload()])
createRoot(document.querySelector("#root")).render(<Board />)
