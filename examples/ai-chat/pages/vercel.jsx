// Vercel's AI SDK. Each response is one stream, and the chat's stream lists the responses.
import { Chat, useChat } from "@ai-sdk/react"
import { createDurableChatTransport } from "@durable-streams/aisdk-transport"
import { stream } from "@durable-streams/client"
import { post, streamUrl } from "./api.js"
import { Conversation } from "./chat.jsx"

async function follow(path, offset) {
  return (await stream({ url: streamUrl(path), offset, live: "sse", json: true, warnOnHttp: false })).jsonStream()
}

export function createView(id, history) {
  const transport = createDurableChatTransport({
    api: `/api/vercel/${id}`,
    // The backend returns the stream's path, and this tab reads it from its own host name.
    fetchClient: async (...request) =>
      Response.json({ streamUrl: streamUrl((await post(...request)).headers.get("Location")) }),
  })
  // Resume by path. Asking the backend for the response in flight would miss one that has just finished.
  transport.reconnectToStream = ({ body }) => follow(body.responsePath)
  const chat = new Chat({ id, transport })
  let sending

  // One loop shows the history, the response in flight, and the turns that other tabs add later.
  async function showTurns() {
    for await (const turn of await follow(`/chats/${id}`, history.offset)) {
      await sending
      if (chat.messages.some((message) => message.id === turn.message.id)) continue // This tab sent it.
      chat.messages = [...chat.messages, turn.message]
      await chat.resumeStream({ body: turn })
    }
  }
  showTurns().catch((error) => chat.setStatus({ status: "error", error }))

  return function VercelChat(props) {
    const { messages, status, error } = useChat({ chat, throttle: 30 })
    const isBusy = status === "submitted" || status === "streaming"
    const send = (text) => (sending = chat.sendMessage({ text }))
    return <Conversation {...props} messages={messages} isBusy={isBusy} error={error?.message} send={send} />
  }
}
