"use client"
import { useParams } from "next/navigation"
import { Message } from "@/app/message"
import { useStoredChat } from "@/lib/use-stored-chat"

/** A share ID needs no login, and allows only reading. */
export default function SharePage() {
  const { id } = useParams<{ id: string }>()
  return <SharedChat key={id} id={id} />
}

function SharedChat({ id }: { id: string }) {
  const { messages, error, connection } = useStoredChat(id, { isShared: true })
  if (connection === "denied") return <main role="alert">This chat is no longer shared.</main>
  return (
    <main>
      <section>
        {connection === "loading" && <p role="status">Loading…</p>}
        {messages.map((message) => (
          <Message key={message.id} message={message} />
        ))}
        {error && <p role="alert">{error.message}</p>}
      </section>
    </main>
  )
}
