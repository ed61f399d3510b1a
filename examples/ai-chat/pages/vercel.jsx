// The Vercel AI SDK's useChat. Each response is one durable stream.
import { useChat } from "@ai-sdk/react"
import { createDurableChatTransport } from "@durable-streams/aisdk-transport"
import { Chat, id, mount } from "./chat.jsx"

const transport = createDurableChatTransport({ api: "/vercel/chat" })
const initialMessages = await (await fetch(`/vercel/chat/${id}`)).json()

function Page() {
  const { messages, sendMessage, status } = useChat({ id, transport, messages: initialMessages, resume: true })
  const stop = () => fetch(`/vercel/chat/${id}/stop`, { method: "POST" })
  const busy = status === "submitted" || status === "streaming"
  return <Chat messages={messages} busy={busy} send={(text) => sendMessage({ text })} stop={stop} />
}

mount(<Page />)
