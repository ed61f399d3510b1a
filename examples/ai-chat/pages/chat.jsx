// One chat. It talks only to the backend.
import { Chat, useChat } from "@ai-sdk/react"
import { generateId } from "ai"
import { createChat } from "durable-streams-cluster/ai-sdk"
import { isRefusal, reportConnection, textInput } from "examples-shared"
import { useEffect, useState } from "react"
import { describeChatError, remove, userHeaders } from "./api.js"

const SUGGESTIONS = ["Will this answer survive a reload?", "Give me a long answer", "Please fail halfway"]

export function Conversation({ chatId, user, isTeam }) {
  const options = { id: chatId, api: isTeam ? "/api/team/chat" : "/api/chat", headers: userHeaders }
  const [chat, setChat] = useState(() => createChat(Chat, options))
  const [connection, setConnection] = useState("loading")
  useEffect(() => chat.connect(setConnection), [chat])
  const { messages, sendMessage, regenerate, stop, status, error } = useChat({ chat })
  const isBusy = status === "submitted" || status === "streaming"
  const hasFailed = messages.at(-1)?.metadata?.responseStatus === "failed"
  const isOffline = connection === "reconnecting" || (connection === "loading" && error !== undefined)
  useEffect(() => reportConnection("chat", isOffline ? "reconnecting" : "connected"), [isOffline])

  // The backend stores a question together with the start of its answer, so an answer confirms all earlier questions.
  const [pendingIds, setPendingIds] = useState([])
  const last = messages.at(-1)
  useEffect(() => {
    if (last?.role === "assistant") setPendingIds([])
  }, [last?.id, last?.role])
  const answerIndex = messages.findLastIndex(({ role }) => role === "assistant")
  const unsent = messages.slice(answerIndex + 1).filter(({ id }) => pendingIds.includes(id))
  const hasUnsent = unsent.length > 0

  // An unsent question keeps the status at `error`, even while an answer is running or is about to be retried.
  const answerStatus = messages[answerIndex]?.metadata?.responseStatus
  const isUnfinished = ["streaming", "failed"].includes(answerStatus)
  const canStop = isBusy || (hasUnsent && isUnfinished)

  // During another member's answer, `createChat` lets a question wait for its turn.
  const owner = last?.metadata?.owner ?? user
  const canSend = !isBusy || owner !== user

  /** Remove the unsent questions. Unlike `setMessages`, a new `Chat` also forgets their failure. */
  function discardUnsent() {
    setChat(createChat(Chat, { ...options, messages: messages.filter((message) => !unsent.includes(message)) }))
  }

  async function ask(text) {
    const id = generateId()
    setPendingIds([...pendingIds, id])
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
      <Header chatId={chatId} isTeam={isTeam} isEmpty={messages.length === 0} />
      <div className="scroller">
        {messages.length === 0 && connection !== "loading" && !error ? (
          <Welcome isTeam={isTeam} />
        ) : (
          <section>
            {connection === "loading" && <p role="status">Loading…</p>}
            {messages.map((message) => (
              <Message key={message.id} message={message} isUnsent={unsent.includes(message)} isBusy={isBusy} />
            ))}
            {error && !isOffline && <p role="alert">{describeChatError(error)}</p>}
            {/* The backend's worker continues a failed answer unless the user stops it. */}
            {status === "error" && last?.role === "assistant" && isUnfinished && (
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
            {hasUnsent && !isBusy && (
              <button type="button" className="discard" onClick={discardUnsent}>
                Discard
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
          {canStop && (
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
