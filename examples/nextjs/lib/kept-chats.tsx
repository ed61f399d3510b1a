"use client"
// An unsent message exists only in its `Chat`, which must therefore outlast a switch of chats. So must a draft.
import type { Chat } from "@ai-sdk/react"
import type { UIMessage } from "ai"
import type { Connectable } from "durable-streams-cluster/ai-sdk"
import { createContext, type ReactNode, useState } from "react"

type Chats = Map<string, Chat<UIMessage> & Connectable>
type Drafts = Map<string, { text: string; editedId?: string }>

/** The chats that the user has opened, by ID. A share page has none. */
export const KeptChatsContext = createContext<Chats | undefined>(undefined)
/** The text in the message box of each chat that the user has left. */
export const DraftsContext = createContext<Drafts | undefined>(undefined)

/** Keep the opened chats until this component unmounts, so that the next login gets none of them. */
export function KeptChats({ children }: { children: ReactNode }) {
  const [chats] = useState<Chats>(() => new Map())
  const [drafts] = useState<Drafts>(() => new Map())
  return (
    <KeptChatsContext value={chats}>
      <DraftsContext value={drafts}>{children}</DraftsContext>
    </KeptChatsContext>
  )
}
