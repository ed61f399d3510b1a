// One live query that joins the rows of a Postgres table with the rows that users and agents write to a stream.

import { eq } from "@durable-streams/state/db"
import { useLiveQuery } from "@tanstack/react-db"
import { ignoreDoubleClicks, textInput } from "examples-shared"
import { useEffect, useRef, useState } from "react"
import { createRoot } from "react-dom/client"
import { org, orgs, postgres, team } from "./db.js"
import { join, me } from "./presence.js"

function groupByTask(rows) {
  const groups = new Map()
  for (const row of rows) {
    if (!groups.has(row.task.id)) groups.set(row.task.id, [])
    groups.get(row.task.id).push(row)
  }
  return [...groups.values()]
}

function Board() {
  const {
    data: rows,
    isLoading,
    isError,
  } = useLiveQuery((query) =>
    query
      .from({ task: postgres.collections.tasks })
      .leftJoin({ member: team.collections.members }, ({ task, member }) => eq(task.id, member.task))
      .orderBy(({ task }) => task.created_at)
      .orderBy(({ task }) => task.id),
  )
  const [error, setError] = useState()

  useEffect(() => {
    const clearError = () => setError()
    addEventListener("connected", clearError)
    return () => removeEventListener("connected", clearError)
  }, [])

  function run(action, argument) {
    setError()
    action(argument).isPersisted.promise.catch((cause) => setError(cause.message))
  }

  function rename(event) {
    sessionStorage.name = event.target.value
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
          <input name="name" defaultValue={sessionStorage.name ?? "Me"} maxLength={40} onChange={rename} />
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
        {isLoading && <p>Loading…</p>}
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
                <button type="button" className="title" onClick={() => join(id)}>
                  {title}
                </button>
                <div className="members">
                  {group.map(
                    ({ member }) =>
                      member && (
                        <span key={member.id} className={member.id === me ? "me" : member.is_agent ? "agent" : ""}>
                          <b>{member.name}</b> {member.activity}
                        </span>
                      ),
                  )}
                </div>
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
        <TaskForm taskIds={rows.map(({ task }) => task.id)} setError={setError} />
        {isError && <p role="alert">The board has stopped: {(postgres.error ?? team.error)?.message}</p>}
        {error && <p role="alert">{error}</p>}
      </main>
    </>
  )
}

/** The form for new tasks. The title of a failed Add returns to the field, or is listed if the field is in use. */
function TaskForm({ taskIds, setError }) {
  const field = useRef()
  const [unsaved, setUnsaved] = useState([])
  const listed = unsaved.filter((task) => task.isListed)
  // A request that has timed out can still take effect.
  const stored = unsaved.find((task) => taskIds.includes(task.id))
  useEffect(() => {
    if (!stored) return
    discard(stored)
    setError((error) => (error === stored.error ? undefined : error))
    if (!stored.isListed && field.current.value === stored.title) field.current.value = ""
  }, [stored])

  function add(title) {
    const task = { id: crypto.randomUUID(), title }
    setError()
    postgres.actions.add(task).isPersisted.promise.catch((cause) => {
      const failed = { ...task, error: `Cannot add “${title}”. ${cause.message}`, isListed: field.current.value !== "" }
      field.current.value ||= title
      setUnsaved((tasks) => [...tasks, failed])
      setError(failed.error)
    })
  }

  function submit(event) {
    event.preventDefault()
    add(field.current.value.trim())
    field.current.value = ""
  }

  function discard(task) {
    setUnsaved((tasks) => tasks.filter((other) => other !== task))
  }

  function retry(task) {
    discard(task)
    add(task.title)
  }

  return (
    <>
      <form onSubmit={submit}>
        <input ref={field} name="title" aria-label="Title" placeholder="Add a task" {...textInput} />
        <button type="submit">Add</button>
      </form>
      {listed.map((task) => (
        <p key={task.id} className="unsaved">
          Not added: <b>{task.title}</b>
          <button type="button" className="retry" onClick={() => retry(task)}>
            Add again
          </button>
          <button type="button" className="discard" onClick={() => discard(task)}>
            Discard
          </button>
        </p>
      ))}
    </>
  )
}

ignoreDoubleClicks()
createRoot(document.querySelector("#root")).render(<Board />)
