import { Chat, useChat } from "@ai-sdk/react"
import { syncChat } from "durable-streams-cluster/ai-sdk"
import { useEffect, useMemo, useState } from "react"

/** Like `useChat`, for a stored chat. `isDenied` becomes true after a logout, or when a share link is revoked. */
export function useStoredChat(id: string) {
  const chat = useMemo(() => new Chat({ id }), [id])
  const [isDenied, setIsDenied] = useState(false)
  useEffect(() => {
    if (!isDenied) return syncChat(chat, { onRetry: ({ status }) => setIsDenied(status === 401 || status === 404) })
  }, [chat, isDenied])
  return { ...useChat({ chat }), isDenied }
}
