// TanStack AI's useChat. The whole chat is one durable stream, which all tabs read.
import { useChat } from "@tanstack/ai-react"
import { durableStreamConnection } from "@durable-streams/tanstack-ai-transport"
import { Chat, id, mount } from "./chat.jsx"

const connection = durableStreamConnection({
  sendUrl: `${location.origin}/tanstack/chat?id=${id}`,
  readUrl: `${location.origin}/streams/sessions/${id}`,
  emitSnapshotOnSubscribe: false, // Replay all events, so that the page knows whether a response is in flight.
})
await fetch(`/tanstack/chat?id=${id}`, { method: "PUT" }) // Create the stream: a missing one would end the subscription.

function Page() {
  const { messages, sendMessage, isLoading, sessionGenerating } = useChat({ id, connection, live: true })
  const stop = () => fetch(`/tanstack/chat/stop?id=${id}`, { method: "POST" })
  return <Chat messages={messages} busy={isLoading || sessionGenerating} send={sendMessage} stop={stop} />
}

mount(<Page />)
