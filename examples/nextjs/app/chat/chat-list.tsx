"use client"
import { type ChatSummary, syncChatList } from "durable-streams-cluster/ai-sdk"
import Link from "next/link"
import { useParams } from "next/navigation"
import { useEffect, useState } from "react"
import { useUserFetch } from "@/lib/page-user"

export function ChatList() {
  const { id } = useParams()
  const [chats, setChats] = useState<ChatSummary[]>([])
  const fetch = useUserFetch()
  useEffect(() => syncChatList(setChats, { fetch }), [fetch])
  const current = chats.find((chat) => chat.id === id)
  return (
    <>
      <nav>
        {chats.map((chat) => (
          <Link key={chat.id} href={`/chat/${chat.id}`} aria-current={chat === current} aria-busy={chat.isGenerating}>
            {chat.title}
          </Link>
        ))}
      </nav>
      {current && <Sharing chat={current} />}
    </>
  )
}

/** The list reports the new `shareId`, so this component needs no state. */
function Sharing({ chat }: { chat: ChatSummary }) {
  const fetch = useUserFetch()
  async function toggle() {
    const method = chat.shareId ? "DELETE" : "POST"
    const headers = { "Content-Type": "application/json" }
    const response = await fetch(`/api/chat/${chat.id}/share`, { method, headers }).catch(() => null)
    if (!response?.ok) alert("The change has failed. Try again.")
  }
  return (
    <>
      {chat.shareId && <a href={`/share/${chat.shareId}`}>Read-only link</a>}
      <button type="button" onClick={toggle}>
        {chat.shareId ? "Stop sharing" : "Share this chat"}
      </button>
    </>
  )
}
