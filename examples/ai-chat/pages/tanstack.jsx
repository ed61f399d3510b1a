// TanStack AI. All events of a chat are in one stream, which every tab follows.
import { durableStreamConnection } from "@durable-streams/tanstack-ai-transport"
import { useChat } from "@tanstack/ai-react"
import { useState } from "react"
import { post, streamUrl } from "./api.js"
import { Conversation } from "./chat.jsx"

export function createView(id, history) {
  const connection = durableStreamConnection({
    sendUrl: `/api/tanstack/${id}`,
    fetchClient: post,
    readUrl: streamUrl(`/sessions/${id}`),
    initialOffset: history.turns[0]?.sessionOffset ?? "-1", // Replay the events of the newest turns only.
  })

  return function TanStackChat(props) {
    // The hook clears its own `error` only in the tab that sends the next message.
    const [error, setError] = useState()
    const { messages, sendMessage, isLoading, sessionGenerating } = useChat({
      threadId: id,
      connection,
      live: true,
      onError: (error) => setError(error.message),
      onChunk(event) {
        if (event.type === "RUN_STARTED") setError(undefined)
        if (event.type === "RUN_ERROR") setError(event.message)
      },
    })
    return (
      <Conversation
        {...props}
        messages={messages}
        isBusy={isLoading || sessionGenerating}
        error={error}
        send={sendMessage}
      />
    )
  }
}
