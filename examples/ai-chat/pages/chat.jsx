// One chat. It talks only to the backend.
import { useChat } from "@ai-sdk/react"
import { generateId } from "ai"
import { isRefusal, reportConnection, textInput } from "examples-shared"
import { useEffect, useState } from "react"
import { describeChatError, remove } from "./api.js"

const SUGGESTIONS = ["Will this answer survive a reload?", "Give me a long answer", "Please fail halfway"]

export function Conversation({ chat, user, isTeam }) {
  const [connection, setConnection] = useState("loading")
  useEffect(() => chat.connect(setConnection), [chat])
  const { messages, sendMessage, regenerate, stop, status, error } = useChat({ chat })
  const isBusy = status === "submitted" || status === "streaming"
  const hasFailed = messages.at(-1)?.metadata?.responseStatus === "failed"
  const isOffline = connection === "reconnecting" || (connection === "loading" && error !== undefined)
  useEffect(() => reportConnection(chat, isOffline ? "reconnecting" : "connected"), [chat, isOffline])

  // The backend stores a question together with the start of its answer, so an answer confirms all earlier questions.
  const [unsentIds, setUnsentIds] = useState([])
  const last = messages.at(-1)
  useEffect(() => {
    if (last?.role === "assistant") setUnsentIds([])
  }, [last?.id, last?.role])
  const hasUnsent = unsentIds.includes(last?.id)

  // During the answer to another member, `createChat` lets a question wait for its turn.
  const lastAuthor = messages.findLast(({ role }) => role === "user")?.metadata?.author
  const canSend = !isBusy || (isTeam && lastAuthor !== user)

  async function ask(text) {
    const id = generateId()
    setUnsentIds([...unsentIds, id])
    await sendMessage({ id, parts: [{ type: "text", text }], metadata: isTeam ? { author: user } : undefined })
  }

  async function submit(event) {
    event.preventDefault()
    if (!canSend) return
    const box = event.target.elements.text
    const text = box.value
    box.value = ""
    await ask(text)
    if (isRefusal(chat.error)) box.value ||= text // The next question discards a refused one.
  }

  return (
    <main>
      <Header chatId={chat.id} isTeam={isTeam} isEmpty={messages.length === 0} />
      <div className="scroller">
        {messages.length === 0 && connection !== "loading" && !error ? (
          <Welcome isTeam={isTeam} />
        ) : (
          <section>
            {connection === "loading" && <p role="status">Loading…</p>}
            {messages.map((message) => (
              <Message key={message.id} message={message} isUnsent={unsentIds.includes(message.id)} isBusy={isBusy} />
            ))}
            {error && !isOffline && <p role="alert">{describeChatError(error)}</p>}
            {/* The backend's worker continues a failed answer unless the user stops it. */}
            {status === "error" && last?.role === "assistant" && (
              <button type="button" className="stop" onClick={stop}>
                Stop
              </button>
            )}
            {hasFailed && !isBusy && (
              <button type="button" className="continue" disabled={isOffline} onClick={() => sendMessage()}>
                Continue
              </button>
            )}
            {messages.length > 0 && !isBusy && (
              <button type="button" className="regenerate" disabled={isOffline} onClick={() => regenerate()}>
                {hasUnsent ? "Send again" : "Regenerate"}
              </button>
            )}
          </section>
        )}
      </div>
      <footer>
        {!isBusy && (
          <div className="suggestions">
            {SUGGESTIONS.map((text) => (
              <button type="button" key={text} onClick={() => ask(text)}>
                {text}
              </button>
            ))}
          </div>
        )}
        <form className="composer" onSubmit={submit}>
          <input name="text" placeholder="Send a message" aria-label="Message" {...textInput} autoFocus />
          {isBusy && (
            <button type="button" onClick={stop}>
              Stop
            </button>
          )}
          {canSend && (
            <button type="submit" className="primary">
              Send
            </button>
          )}
        </form>
      </footer>
    </main>
  )
}

function Header({ chatId, isTeam, isEmpty }) {
  const [error, setError] = useState()

  function deleteChat() {
    if (!confirm(isTeam ? "Delete the team chat for all users?" : "Delete this chat?")) return
    const path = `${isTeam ? "/team" : ""}/chat/${encodeURIComponent(chatId)}`
    remove(path).then(() => location.replace(isTeam ? "/?team" : "/"), setError)
  }

  return (
    <header>
      <h2>{isTeam ? "Team chat" : "Private chat"}</h2>
      <button type="button" className="delete-chat" disabled={isEmpty} onClick={deleteChat}>
        Delete chat
      </button>
      {error && <p role="alert">Deletion failed: {error.message}</p>}
    </header>
  )
}

function Message({ message, isUnsent, isBusy }) {
  return (
    <article className={isUnsent ? "user unsent" : message.role}>
      {message.metadata?.author && <small className="author">{message.metadata.author}</small>}
      {message.parts.map((part, index) => (
        <Part key={index} part={part} />
      ))}
      {isUnsent && <small className="delivery">{isBusy ? "Waiting to be sent…" : "Not sent"}</small>}
    </article>
  )
}

function Part({ part }) {
  if (part.type === "text") return <p className="text">{part.text.trim()}</p>
  if (part.type !== "reasoning") return null
  return (
    <details className="reasoning" open>
      <summary>Reasoning</summary>
      {part.text}
    </details>
  )
}

function Welcome({ isTeam }) {
  if (isTeam) {
    return (
      <section className="welcome">
        <h1>Ask together</h1>
        <p>Log in as the other user in a private window. You both see every question and its answer.</p>
      </section>
    )
  }
  return (
    <section className="welcome">
      <h1>Try to break this chat</h1>
      <p>Durable streams are its only database. Ask for a long answer, and then:</p>
      <ol>
        <li>
          <b>Reload the page</b> The answer continues, and the model is not called again.
        </li>
        <li>
          <b>Start another chat</b> The answer continues without its page. Watch it under Runs.
        </li>
        <li>
          <b>Kill the backend</b> The terminal has the command. The run fails, and continues after the restart.
        </li>
        <li>
          <b>Log out</b> Every tab loses access. Log in as the other user, and you see none of this.
        </li>
      </ol>
    </section>
  )
}
