// The layout, the chat list and the landing page. A chat's URL is /FRONTEND/ID.
import { useEffect, useState } from "react"
import { createRoot } from "react-dom/client"
import { config, post, readHistory } from "./api.js"

const FRONTENDS = {
  vercel: { name: "Vercel AI SDK", load: () => import("./vercel.jsx") },
  tanstack: { name: "TanStack AI", load: () => import("./tanstack.jsx") },
}
const TURNS_PER_PAGE = 10
const LIST_INTERVAL_MS = 2000
const TIME_FORMAT = new Intl.DateTimeFormat([], { month: "short", day: "numeric", hour: "numeric", minute: "2-digit" })

function NewChat({ className }) {
  return (
    <form method="post" className="new-chat">
      {Object.entries(FRONTENDS).map(([key, { name }]) => (
        <button key={key} className={className} formAction={`/api/${key}/new`}>
          New chat with {name}
        </button>
      ))}
    </form>
  )
}

function Sidebar() {
  const [chats, setChats] = useState([])
  useEffect(() => {
    const refresh = () =>
      document.hidden ||
      fetch("/api/chats")
        .then((response) => response.json())
        .then(setChats, console.error)
    refresh()
    const timer = setInterval(refresh, LIST_INTERVAL_MS)
    return () => clearInterval(timer)
  }, [])
  return (
    <aside>
      <a className="brand" href="/">
        Durable Chat
      </a>
      <NewChat />
      <nav>
        {chats.map(({ id, title, frontend, updatedAt }) => (
          <a key={id} href={`/${frontend}/${id}`} aria-current={location.pathname.endsWith(id) ? "page" : undefined}>
            <span>{title}</span>
            <small>
              {FRONTENDS[frontend].name} · {TIME_FORMAT.format(updatedAt)}
            </small>
          </a>
        ))}
      </nav>
      <small>{config.model ? `Model: ${config.model}` : "Scripted model. Set OPENAI_API_KEY to use a real one."}</small>
    </aside>
  )
}

function Landing() {
  return (
    <section className="landing">
      <h1>AI responses that always finish</h1>
      <p>
        Every chat is stored in durable streams, with no other database. Start one, ask for a long answer, and try to
        break it.
      </p>
      <NewChat className="primary" />
      <ol>
        <li>
          <b>Reload the page</b> The answer continues, with its reasoning and tool calls. The model is not called again.
        </li>
        <li>
          <b>Open more tabs</b> They all show the same words. Stop ends the answer in every tab.
        </li>
        <li>
          <b>Kill the leader</b> Run <code>make chat ARGS="--nodes 3"</code>, which prints the command. No word is lost
          or repeated.
        </li>
        <li>
          <b>Kill the backend</b> The terminal has the command. Within seconds, every tab shows an error. Press Enter
          there to restart.
        </li>
      </ol>
    </section>
  )
}

async function openChat(frontend, id) {
  const count = Number(new URLSearchParams(location.search).get("turns")) || TURNS_PER_PAGE
  const [{ createView }, history] = await Promise.all([FRONTENDS[frontend].load(), readHistory(id, count)])
  const View = createView(id, history)
  // If the backend is down, the response ends anyway when its writer lease expires.
  const stop = () => post(`/api/${frontend}/${id}/stop`).catch(console.error)
  return <View stop={stop} earlierUrl={history.hasMore && `?turns=${count + TURNS_PER_PAGE}`} />
}

const [, frontend, id] = location.pathname.split("/")
const showError = (error) => (
  <section>
    <p role="alert">Cannot open this chat: {error.message}</p>
  </section>
)
const view = frontend in FRONTENDS ? await openChat(frontend, id).catch(showError) : <Landing />
createRoot(document.getElementById("root")).render(
  <>
    <Sidebar />
    <main>{view}</main>
  </>,
)
