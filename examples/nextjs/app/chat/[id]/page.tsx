"use client"
import type { UIMessage } from "ai"
import { redirect, useParams } from "next/navigation"
import { Message } from "@/app/message"
import { useStoredChat } from "@/lib/use-stored-chat"

const SUGGESTIONS = ["Will this answer survive a reload?", "Give me a long answer", "Set a timer for five seconds"]

export default function ChatPage() {
  const { id } = useParams<{ id: string }>()
  const { messages, sendMessage, regenerate, stop, status, error, connection } = useStoredChat(id)
  if (connection === "denied") redirect("/login")
  const isBusy = status === "submitted" || status === "streaming"

  function send(form: FormData) {
    sendMessage({ text: String(form.get("text")) })
  }

  function edit(message: UIMessage) {
    const text = prompt("Edit your message", message.parts.find((part) => part.type === "text")?.text)
    if (text) sendMessage({ text, messageId: message.id })
  }

  return (
    <main>
      <div className="scroller">
        <section>
          {connection === "loading" && <p role="status">Loading…</p>}
          {messages.map((message) => (
            <Message key={message.id} message={message}>
              {message.role === "user" && !isBusy && <Button label="Edit" onClick={() => edit(message)} />}
            </Message>
          ))}
          {error && <p role="alert">{error.message}</p>}
          {error && messages.length > 0 && <Button label="Continue" onClick={() => sendMessage()} />}
          {messages.length > 0 && !isBusy && <Button label="Regenerate" onClick={() => regenerate()} />}
        </section>
      </div>
      <footer>
        {!isBusy && SUGGESTIONS.map((text) => <Button key={text} label={text} onClick={() => sendMessage({ text })} />)}
        <form action={send}>
          <input name="text" placeholder="Send a message" aria-label="Message" autoComplete="off" required autoFocus />
          {isBusy && <Button label="Stop" onClick={stop} />}
          <button type="submit" className="primary" disabled={isBusy}>
            Send
          </button>
        </form>
      </footer>
    </main>
  )
}

function Button({ label, onClick }: { label: string; onClick: () => void }) {
  return (
    <button type="button" onClick={onClick}>
      {label}
    </button>
  )
}
