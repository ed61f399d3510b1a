// The layout and the chat list. A chat's URL is /?chat=ID.
import { Chat } from "@ai-sdk/react"
import { generateId } from "ai"
import { createChat } from "durable-streams-cluster/ai-sdk"
import { useEffect, useState } from "react"
import { createRoot } from "react-dom/client"
import { deleteAccount, get, loadSession, pageUrl, post, userHeaders } from "./api.js"
import { Conversation } from "./chat.jsx"
import { Dashboard } from "./dashboard.jsx"
import { Login } from "./login.jsx"

const LIST_INTERVAL_MS = 2000
const TIME_FORMAT = new Intl.DateTimeFormat([], { month: "short", day: "numeric", hour: "numeric", minute: "2-digit" })

function Sidebar({ session, chats, currentId }) {
  const [error, setError] = useState()
  const logOut = () => post("/logout").then(() => location.replace("/?login"), setError)
  return (
    <aside className="sidebar">
      <span className="brand">Durable Chat</span>
      <button type="button" onClick={() => location.assign("/")}>
        New chat
      </button>
      <nav>
        {chats.map(({ id, title, updatedAtMs }) => (
          <a key={id} href={pageUrl(id)} aria-current={id === currentId ? "page" : undefined}>
            <span className="title">{title}</span>
            <small>{TIME_FORMAT.format(updatedAtMs)}</small>
          </a>
        ))}
      </nav>
      {error && <p role="alert">Logout failed: {error.message}</p>}
      <div className="account">
        <div>
          <b className="title">{session.user}</b>
          <small>Model: {session.model}</small>
        </div>
        <button type="button" onClick={logOut}>
          Log out
        </button>
      </div>
      <button type="button" className="delete-account" onClick={deleteAccount}>
        Delete my account
      </button>
    </aside>
  )
}

function App({ session, chat }) {
  const [chats, setChats] = useState([])
  useEffect(() => {
    const refresh = () => document.hidden || get("/chat").then((list) => setChats(list.chats), console.warn)
    refresh()
    const timer = setInterval(refresh, LIST_INTERVAL_MS)
    return () => clearInterval(timer)
  }, [])
  return (
    <>
      <Sidebar session={session} chats={chats} currentId={chat.id} />
      <Conversation chat={chat} />
      <Dashboard session={session} chats={chats} />
    </>
  )
}

async function loadPage() {
  const query = new URLSearchParams(location.search)
  if (query.has("login")) return <Login />
  const session = await loadSession()
  const id = query.get("chat") || `${Date.now()}-${generateId()}` // The dashboard needs IDs that sort by time.
  history.replaceState(null, "", pageUrl(id))
  return <App session={session} chat={createChat(Chat, { id, headers: userHeaders })} />
}

const page = await loadPage().catch((error) => <p className="notice">{error.message}</p>)
createRoot(document.getElementById("root")).render(page)
