// The messages and the input box. The two libraries name the parts of a message differently, so both names appear.
import { useState } from "react"

const SUGGESTIONS = ["Will this answer survive a reload?", "Give me a long answer", "Please fail halfway"]

function Part({ part }) {
  const text = part.text ?? part.content
  if (part.type === "text") return <p className="text">{text.trim()}</p>
  if (part.type === "reasoning" || part.type === "thinking") {
    return (
      <details className="reasoning" open>
        <summary>Reasoning</summary>
        {text}
      </details>
    )
  }
  if (!part.type.startsWith("tool-") || part.type === "tool-result") return null // The call also has the result.
  return (
    <div className="tool">
      <div>
        <b>{part.name ?? part.type.slice("tool-".length)}</b> {JSON.stringify(part.input) ?? part.arguments}
      </div>
      <output>{part.errorText ?? JSON.stringify(part.output) ?? "No result yet"}</output>
    </div>
  )
}

export function Conversation({ messages, isBusy, error, send, stop, earlierUrl }) {
  const [draft, setDraft] = useState("")
  function submit(event) {
    event.preventDefault()
    if (isBusy || !draft.trim()) return
    send(draft)
    setDraft("")
  }
  return (
    <>
      <div className="scroller">
        <section>
          {earlierUrl && (
            <a className="earlier" href={earlierUrl}>
              Show earlier messages
            </a>
          )}
          {messages.map((message) => (
            <article key={message.id} className={message.role}>
              {message.parts.map((part, index) => (
                <Part key={index} part={part} />
              ))}
            </article>
          ))}
          {error && <p role="alert">{error}</p>}
        </section>
      </div>
      <footer>
        {!isBusy &&
          SUGGESTIONS.map((text) => (
            <button key={text} onClick={() => send(text)}>
              {text}
            </button>
          ))}
        <form onSubmit={submit}>
          <input
            value={draft}
            onChange={(event) => setDraft(event.target.value)}
            placeholder="Send a message"
            aria-label="Message"
            autoFocus
          />
          {isBusy ? (
            <button key="stop" type="button" onClick={stop}>
              Stop
            </button>
          ) : (
            <button className="primary">Send</button>
          )}
        </form>
      </footer>
    </>
  )
}
