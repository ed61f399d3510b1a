// One chat. It talks only to the backend.
import { useChat } from "@ai-sdk/react"
import { useEffect, useState } from "react"

const SUGGESTIONS = ["Will this answer survive a reload?", "Give me a long answer", "Please fail halfway"]

export function Conversation({ chat }) {
  const [connection, setConnection] = useState("loading")
  useEffect(() => chat.connect(setConnection), [chat])
  const { messages, sendMessage, regenerate, stop, status, error } = useChat({ chat })
  const isBusy = status === "submitted" || status === "streaming"
  const hasFailed = messages.at(-1)?.metadata?.responseStatus === "failed"

  function submit(event) {
    event.preventDefault()
    if (isBusy) return
    sendMessage({ text: event.target.elements.text.value })
    event.target.reset()
  }

  return (
    <main>
      <div className="scroller">
        {messages.length === 0 && connection !== "loading" && !error ? (
          <Welcome />
        ) : (
          <section>
            {connection === "loading" && <p role="status">Loading…</p>}
            {messages.map((message) => (
              <article key={message.id} className={message.role}>
                {message.parts.map((part, index) => (
                  <Part key={index} part={part} />
                ))}
              </article>
            ))}
            {error && <p role="alert">{error.message}</p>}
            {/* The backend's worker continues a failed answer unless the user stops it. */}
            {status === "error" && (
              <button type="button" className="stop" onClick={stop}>
                Stop
              </button>
            )}
            {hasFailed && !isBusy && (
              <button type="button" className="continue" onClick={() => sendMessage()}>
                Continue
              </button>
            )}
            {messages.length > 0 && !isBusy && (
              <button type="button" className="regenerate" onClick={() => regenerate()}>
                Regenerate
              </button>
            )}
          </section>
        )}
      </div>
      <footer>
        {!isBusy &&
          SUGGESTIONS.map((text) => (
            <button type="button" key={text} onClick={() => sendMessage({ text })}>
              {text}
            </button>
          ))}
        <form className="composer" onSubmit={submit}>
          <input name="text" placeholder="Send a message" aria-label="Message" autoComplete="off" required autoFocus />
          {isBusy ? (
            <button key="stop" type="button" onClick={stop}>
              Stop
            </button>
          ) : (
            <button type="submit" className="primary">
              Send
            </button>
          )}
        </form>
      </footer>
    </main>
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

function Welcome() {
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
