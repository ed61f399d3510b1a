import { Chat, useChat } from "@ai-sdk/react"
import type { UIMessage } from "ai"
import { type ConnectionState, createChat } from "durable-streams-cluster/ai-sdk"
import { reportConnection } from "examples-shared"
import { useContext, useEffect, useState } from "react"
import { KeptChatsContext } from "./kept-chats"
import { useUserFetch } from "./page-user"

type ChatError = Error & { statusCode?: number }

/**
 * Like `useChat`, for a stored chat. `connection` becomes `denied` after a logout, or when a share link is revoked.
 * An outage is shown as a banner, and not as an `error`. The component needs a new `key` for another `id`.
 */
export function useStoredChat(id: string, { isShared = false } = {}) {
  const fetch = useUserFetch()
  const keptChats = useContext(KeptChatsContext)
  function create(messages: UIMessage[] = []) {
    const created = createChat(Chat, isShared ? { shareId: id, fetch } : { id, fetch, messages })
    keptChats?.set(id, created)
    return created
  }
  const [chat, setChat] = useState(() => keptChats?.get(id) ?? create())
  // Unlike `setMessages`, a new `Chat` also forgets a failed request.
  const resetTo = (messages: UIMessage[]) => setChat(create(messages))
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
  return { ...helpers, chat, resetTo, connection, error: hidesError ? undefined : error }
}

/** Return whether a request has failed in the network or the server. `fetch` reports the former as a `TypeError`. */
function isOutage(error?: ChatError) {
  return error instanceof TypeError || (error?.statusCode ?? 0) >= 500
}
