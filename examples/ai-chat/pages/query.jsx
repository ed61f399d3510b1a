// A TanStack Query that reads a durable stream. The page URL contains the stream URL, so it can be reloaded or shared.
import { useState } from "react"
import { stream } from "@durable-streams/client"
import { experimental_streamedQuery as streamedQuery, QueryClient, QueryClientProvider, useQuery } from "@tanstack/react-query"
import { Chat, id, mount } from "./chat.jsx"

async function* textDeltas(url, signal) {
  const response = await stream({ url: new URL(url, location.href).href, json: true, live: "sse", signal, warnOnHttp: false })
  for await (const chunk of response.jsonStream()) if (chunk.type === "text-delta") yield chunk.delta
}

function Page() {
  const [url, setUrl] = useState(decodeURI(location.hash.slice(1)))
  const answer = useQuery({
    queryKey: ["answer", url],
    queryFn: streamedQuery({
      streamFn: ({ signal }) => textDeltas(url, signal),
      reducer: (text, delta) => text + delta,
      initialValue: "",
    }),
    enabled: url !== "",
    staleTime: Infinity,
  })
  const send = async (text) => {
    const body = JSON.stringify({ id, messages: [{ id: crypto.randomUUID(), role: "user", parts: [{ type: "text", text }] }] })
    const response = await fetch("/vercel/chat", { method: "POST", headers: { "content-type": "application/json" }, body })
    const { streamUrl } = await response.json()
    location.hash = encodeURI(streamUrl)
    setUrl(streamUrl)
  }
  const stop = () => fetch(`/vercel/chat/${id}/stop`, { method: "POST" })
  const messages = url ? [{ id: url, role: "assistant", parts: [{ type: "text", text: answer.data ?? "" }] }] : []
  return <Chat messages={messages} busy={answer.isFetching} send={send} stop={stop} />
}

mount(
  <QueryClientProvider client={new QueryClient()}>
    <Page />
  </QueryClientProvider>,
)
