// The runs of the user's newest chats. They come directly from the cluster, so they update while the backend is down.
import { generateId } from "ai"
import { connect } from "durable-streams-cluster"
import { fetchBehindProxy, reportConnection, textInput } from "examples-shared"
import { useEffect, useRef, useState } from "react"
import { pageUrl, post, userHeaders } from "./api.js"

const FINAL_STATUSES = { finish: "finished", abort: "stopped", error: "failed" }
const PREVIEW_LENGTH = 90

const isTask = (chatId) => chatId.includes("-task-")

async function fetchToken() {
  const response = await fetch("/api/session", { headers: userHeaders })
  if (response.status === 401) return null // The user is logged out. The connection retries any other failure.
  if (!response.ok) throw new Error(`cannot get a token: status ${response.status}`)
  return (await response.json()).token
}

async function followRuns({ url, prefix }, onChange, onError, signal) {
  const { followNewest, followStream } = connect({
    url: url.split(",").map((origin) => `${origin}/v1/stream/`),
    fetch: fetchBehindProxy,
    token: fetchToken, // This is called again when the token expires or is revoked.
    onStateChange: (state) => reportConnection("runs", state),
  })
  const runs = new Map()
  let waitingTasks = []
  const show = () =>
    onChange([...waitingTasks, ...runs.values()].sort((a, b) => b.createdAt.localeCompare(a.createdAt)))

  signal.addEventListener("abort", () => {
    for (const run of runs.values()) run.reading.abort()
  })

  async function readRun(path, reading) {
    for await (const { type, data } of followStream(path, { signal: reading.signal })) {
      if (type === "data") runs.set(path, data.reduce(applyChunk, runs.get(path)))
      show()
    }
  }

  for await (const page of followNewest(prefix, { limit: 50, signal })) {
    for (const [path, run] of runs) {
      if (page.some((stream) => stream.path === path)) continue
      run.reading.abort()
      runs.delete(path)
    }
    waitingTasks = []
    for (const { path, createdAt, closed } of page) {
      // Each run is a stream of the AI SDK's chunks, at CHAT_ID/-/RESPONSE_ID.
      const [chatId, id] = path.slice(prefix.length).split("/-/")
      if (isTask(chatId) && !page.some((stream) => stream.path.startsWith(`${prefix}${chatId}/-/`))) {
        waitingTasks.push({ id: chatId, chatId, createdAt, status: "waiting", text: "" })
      }
      if (!id || runs.has(path)) continue
      const reading = new AbortController()
      runs.set(path, { id, chatId, createdAt, reading, status: closed ? "loading" : "running", text: "" })
      // A run that is deleted leaves with the next page.
      readRun(path, reading).catch((error) => [404, 410].includes(error.status) || onError(error))
    }
    show()
  }
}

function applyChunk(run, chunk) {
  if (chunk.type === "text-delta") return { ...run, text: run.text + chunk.delta }
  return { ...run, status: FINAL_STATUSES[chunk.type] ?? run.status }
}

export function Dashboard({ session, chats, abandonedIds }) {
  const [runs, setRuns] = useState() // It is undefined until the cluster has responded.
  const [error, setError] = useState()
  useEffect(() => {
    const controller = new AbortController()
    followRuns(session, setRuns, setError, controller.signal).catch(setError)
    return () => controller.abort()
  }, [session])
  // The runs have the order of the chat list. A chat that is not listed yet comes first.
  const position = (run) => chats.findIndex((chat) => chat.id === run.chatId)
  const isAbandoned = (run) =>
    abandonedIds.includes(run.chatId) &&
    ["failed", "waiting"].includes(run.status) &&
    run === runs.find(({ chatId }) => chatId === run.chatId)
  return (
    <aside className="dashboard">
      <h2>
        Runs <small>{runs ? `${runs.filter((run) => run.status === "running").length} running` : "Loading…"}</small>
      </h2>
      <div className="runs">
        {error && <p role="alert">{error.message}</p>}
        {runs?.length === 0 && <small>Your answers appear here while they are being written.</small>}
        {[...(runs ?? [])]
          .sort((a, b) => position(a) - position(b))
          .map((run) => (
            <Run key={run.id} {...run} title={chats[position(run)]?.title} isAbandoned={isAbandoned(run)} />
          ))}
      </div>
      <TaskForm />
    </aside>
  )
}

function Run({ chatId, title, status, text, isAbandoned }) {
  return (
    <a className={`run ${status}`} href={pageUrl(chatId)}>
      <span className="title">{title || "New chat"}</span>
      <small>
        <b>{status}</b> · {isTask(chatId) ? "agent" : "chat"} · <data>{text.length}</data> characters
      </small>
      {isAbandoned && <small className="abandoned">The agent has abandoned this task.</small>}
      <p>{text.length > PREVIEW_LENGTH ? text.slice(-PREVIEW_LENGTH).replace(/^\S* /, "… ") : text}</p>
    </a>
  )
}

function TaskForm() {
  const [error, setError] = useState()
  const [isSending, setIsSending] = useState(false)
  const unconfirmed = useRef()

  async function queue(event) {
    event.preventDefault()
    const form = event.target
    const text = form.elements.text.value
    // A failed request may have stored the task, or a part of it. A retry with the same ID completes it.
    if (unconfirmed.current?.text !== text) unconfirmed.current = { id: `${Date.now()}-task-${generateId()}`, text }
    setError(undefined)
    setIsSending(true)
    try {
      await post("/tasks", unconfirmed.current)
      unconfirmed.current = undefined
      form.reset()
    } catch (failure) {
      setError(failure)
    }
    setIsSending(false)
  }

  return (
    <div className="agent">
      <h2>Background agent</h2>
      <small>It works through your tasks in order, and continues after a crash.</small>
      {error && <p role="alert">Cannot queue the task: {error.message}</p>}
      <form className="composer" onSubmit={queue}>
        <input name="text" placeholder="Describe a task" aria-label="Task" readOnly={isSending} {...textInput} />
        <button type="submit" disabled={isSending}>
          Queue
        </button>
      </form>
    </div>
  )
}
