// The layout and the chat list. A private chat's URL is /?chat=ID, and the team chat's is /?team.
import { generateId } from "ai"
import { ignoreDoubleClicks } from "examples-shared"
import { useEffect, useState } from "react"
import { createRoot } from "react-dom/client"
import { deleteAccount, get, loadSession, pageUrl, post } from "./api.js"
import { Conversation } from "./chat.jsx"
import { Dashboard } from "./dashboard.jsx"
import { Login } from "./login.jsx"

const LIST_INTERVAL_MS = 2000
const TIME_FORMAT = new Intl.DateTimeFormat([], { month: "short", day: "numeric", hour: "numeric", minute: "2-digit" })

function Sidebar({ session, chats, currentId, isTeam }) {
  const [error, setError] = useState()
  const logOut = () => post("/logout").then(() => location.replace("/?login"), setError)
  return (
    <aside className="sidebar">
      <span className="brand">Durable Chat</span>
      <button type="button" onClick={() => location.assign("/")}>
        New chat
      </button>
      <nav>
        <a className="team" href="/?team" aria-current={isTeam ? "page" : undefined}>
          <b>Team chat</b>
          <small>Shared by all users</small>
        </a>
        {chats.map(({ id, title, updatedAtMs }) => (
          <a key={id} href={pageUrl(id)} aria-current={!isTeam && id === currentId ? "page" : undefined}>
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

function App({ session, chatId, isTeam }) {
  const [chats, setChats] = useState([])
  const [abandonedIds, setAbandonedIds] = useState([])
  useEffect(() => {
    async function refresh() {
      if (!document.hidden) {
        await get("/chat").then((list) => setChats(list.chats), console.warn)
        await get("/tasks/abandoned").then(setAbandonedIds, console.warn)
      }
      setTimeout(refresh, LIST_INTERVAL_MS)
    }
    refresh() // This continues for the life of the page, as the component does.
  }, [])
  return (
    <>
      <Sidebar session={session} chats={chats} currentId={chatId} isTeam={isTeam} />
      <Conversation chatId={chatId} user={session.user} isTeam={isTeam} />
      <Dashboard session={session} chats={chats} abandonedIds={abandonedIds} />
    </>
  )
}

async function loadPage() {
  const query = new URLSearchParams(location.search)
  if (query.has("login")) return <Login />
  const session = await loadSession()
  if (query.has("team")) return <App session={session} chatId="general" isTeam />
  const id = query.get("chat") || `${Date.now()}-${generateId()}` // The dashboard needs IDs that sort by time.
  history.replaceState(null, "", pageUrl(id))
  return <App session={session} chatId={id} />
}

ignoreDoubleClicks()
const root = createRoot(document.getElementById("root"))
root.render(<p className="notice">Loading…</p>)
root.render(await loadPage().catch((error) => <p className="notice">{error.message}</p>))
