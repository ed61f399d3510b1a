// Code shared by the three pages: the chat ID in the URL, and the chat component.
import { useState } from "react"
import { createRoot } from "react-dom/client"

const address = new URL(location.href)
if (!address.searchParams.has("chat")) {
  address.searchParams.set("chat", crypto.randomUUID())
  history.replaceState(null, "", address)
}
export const id = address.searchParams.get("chat")

const textOf = (message) => message.parts.filter((part) => part.type === "text").map((part) => part.text ?? part.content).join("")

export function Chat({ messages, busy, send, stop }) {
  const [draft, setDraft] = useState("")
  const submit = (event) => {
    event.preventDefault()
    if (draft.trim()) send(draft)
    setDraft("")
  }
  return (
    <>
      {messages.map((message) => (
        <article key={message.id} className={message.role}>{textOf(message)}</article>
      ))}
      <form onSubmit={submit}>
        <input value={draft} onChange={(event) => setDraft(event.target.value)} placeholder="Say something" autoFocus />
        {busy ? <button type="button" onClick={stop}>Stop</button> : <button>Send</button>}
      </form>
    </>
  )
}

export const mount = (page) => createRoot(document.getElementById("root")).render(page)
