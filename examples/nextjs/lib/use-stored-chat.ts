import { Chat, useChat } from "@ai-sdk/react"
import { type ConnectionState, createChat } from "durable-streams-cluster/ai-sdk"
import { reportConnection } from "examples-shared"
import { useContext, useEffect, useMemo, useState } from "react"
import { KeptChatsContext } from "./kept-chats"
import { useUserFetch } from "./page-user"

type ChatError = Error & { statusCode?: number }

/**
 * Like `useChat`, for a stored chat. `connection` becomes `denied` after a logout, or when a share link is revoked.
 * An outage is shown as a banner, and not as an `error`.
 */
export function useStoredChat(id: string, { isShared = false } = {}) {
  const fetch = useUserFetch()
  const keptChats = useContext(KeptChatsContext)
  const chat = useMemo(() => {
    const opened = keptChats?.get(id) ?? createChat(Chat, isShared ? { shareId: id, fetch } : { id, fetch })
    keptChats?.set(id, opened)
    return opened
  }, [id, isShared, fetch, keptChats])
  const { error, ...helpers } = useChat({ chat })
  const [report, setReport] = useState<{ chat: typeof chat; state: ConnectionState }>()
  const state = report?.chat === chat ? report.state : "loading"
  const connection = state === "loading" && isOutage(error) ? "reconnecting" : state
  const isDenied = connection === "denied"
  useEffect(() => {
    // A revoked link never works again, so the page stops retrying.
    if (!isDenied) return chat.connect((state) => setReport({ chat, state }))
  }, [chat, isDenied])
  useEffect(() => {
    reportConnection(chat, connection)
    return () => reportConnection(chat, "closed")
  }, [chat, connection])
  const hidesError = connection === "reconnecting" || isOutage(error)
  return { ...helpers, chat, connection, error: hidesError ? undefined : error }
}

/** Return whether a request has failed in the network or the server. `fetch` reports the former as a `TypeError`. */
function isOutage(error?: ChatError) {
  return error instanceof TypeError || (error?.statusCode ?? 0) >= 500
}
