"use client"
import { type ChatSummary, syncChatList } from "durable-streams-cluster/ai-sdk"
import { reportConnection } from "examples-shared"
import Link from "next/link"
import { type ComponentProps, useContext, useEffect, useState } from "react"
import { Button } from "@/app/button"
import { textOf } from "@/app/message"
import { DraftsContext, KeptChatsContext } from "@/lib/kept-chats"
import { openChat, useChatId } from "@/lib/navigation"
import { useUserFetch } from "@/lib/page-user"

export function ChatList() {
  const id = useChatId()
  const chats = useChats()
  const unsentChats = useUnsentChats(chats)
  const current = chats.find((chat) => chat.id === id)
  return (
    <>
      <ChatLink>New chat</ChatLink>
      <nav>
        {unsentChats.map((chat) => (
          <ChatLink key={chat.id} chatId={chat.id} aria-current={chat.id === id}>
            {textOf(chat.messages[0])}
          </ChatLink>
        ))}
        {chats.map((chat) => (
          <ChatLink key={chat.id} chatId={chat.id} aria-current={chat === current} aria-busy={chat.isGenerating}>
            {chat.title}
          </ChatLink>
        ))}
      </nav>
      {current && <Controls chat={current} />}
    </>
  )
}

function useChats() {
  const [chats, setChats] = useState<ChatSummary[]>([])
  const fetch = useUserFetch()
  useEffect(() => {
    function show(list: ChatSummary[]) {
      setChats(list)
      reportConnection("list", "connected")
    }
    const endSync = syncChatList(show, { fetch, onRetry: () => reportConnection("list", "reconnecting") })
    return () => {
      endSync()
      reportConnection("list", "closed")
    }
  }, [fetch])
  return chats
}

/** Return the new chats whose first message is unsent, newest first. The backend cannot list them. */
function useUnsentChats(stored: ChatSummary[]) {
  const keptChats = useContext(KeptChatsContext)?.values() ?? []
  const unlisted = [...keptChats].filter((chat) => !stored.some(({ id }) => id === chat.id)).reverse()
  return unlisted.filter(({ messages }) => messages.length > 0 && messages.every(({ role }) => role === "user"))
}

function ChatLink({ chatId, ...props }: { chatId?: string } & ComponentProps<"a">) {
  const chats = useContext(KeptChatsContext)
  const drafts = useContext(DraftsContext)
  function open(event: { preventDefault: () => void }) {
    event.preventDefault()
    // No list has a chat without messages, so "New chat" returns to its draft.
    openChat(chatId ?? [...(drafts?.keys() ?? [])].find((id) => chats?.get(id)?.messages.length === 0))
  }
  return <Link {...props} href={chatId ? `/chat/${chatId}` : "/"} prefetch={false} onNavigate={open} />
}

/** The list reports each change, so this component needs no state. */
function Controls({ chat }: { chat: ChatSummary }) {
  const fetch = useUserFetch()

  async function change(method: string, path = "") {
    const headers = { "Content-Type": "application/json" }
    const response = await fetch(`/api/chat/${chat.id}${path}`, { method, headers }).catch(() => null)
    if (!response?.ok) alert("The change has failed. Try again.")
  }

  function deleteChat() {
    if (confirm(`Delete "${chat.title}"? This cannot be undone.`)) change("DELETE")
  }

  return (
    <div className="controls">
      {chat.shareId && <a href={`/share/${chat.shareId}`}>Read-only link</a>}
      {chat.shareId && <Button label="Stop sharing" onClick={() => change("DELETE", "/share")} />}
      {!chat.shareId && <Button label="Share this chat" onClick={() => change("POST", "/share")} />}
      <Button label="Delete" onClick={deleteChat} />
    </div>
  )
}
