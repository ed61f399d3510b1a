import { Chat, useChat } from "@ai-sdk/react"
import { type ConnectionState, createChat } from "durable-streams-cluster/ai-sdk"
import { useEffect, useMemo, useState } from "react"
import { useUserFetch } from "./page-user"

/** Like `useChat`, for a stored chat. `connection` becomes `denied` after a logout, or when a share link is revoked. */
export function useStoredChat(id: string, { isShared = false } = {}) {
  const fetch = useUserFetch()
  const chat = useMemo(() => createChat(Chat, isShared ? { shareId: id } : { id, fetch }), [id, isShared, fetch])
  const [report, setReport] = useState<{ chat: typeof chat; state: ConnectionState }>()
  const connection = report?.chat === chat ? report.state : "loading"
  const isDenied = connection === "denied"
  useEffect(() => {
    // A revoked link never works again, so the page stops retrying.
    if (!isDenied) return chat.connect((state) => setReport({ chat, state }))
  }, [chat, isDenied])
  return { ...useChat({ chat }), connection }
}
