"use client"
import type { UIMessage } from "ai"
import { hasOutage, isRefusal, textInput, watchOutage } from "examples-shared"
import { redirect } from "next/navigation"
import { useContext, useEffect, useRef, useState, useSyncExternalStore } from "react"
import { Button } from "@/app/button"
import { Message, textOf } from "@/app/message"
import { DraftsContext } from "@/lib/kept-chats"
import { useChatId } from "@/lib/navigation"
import { useStoredChat } from "@/lib/use-stored-chat"

const SUGGESTIONS = ["Will this answer survive a reload?", "Give me a long answer", "Set a timer for five seconds"]
/** The chats whose latest message was an edit of a stored one. A chat and its error outlive this page. */
const chatsWithEdit = new WeakSet()

export default function ChatPage() {
  const id = useChatId()
  return <Conversation key={id} id={id} />
}

function Conversation({ id }: { id: string }) {
  const { chat, messages, sendMessage, regenerate, resetTo, stop, status, error, connection } = useStoredChat(id)
  const isOffline = useSyncExternalStore(watchOutage, hasOutage, hasOutage)
  const messageBox = useRef<HTMLInputElement>(null)
  const drafts = useContext(DraftsContext)
  const [editedId, setEditedId] = useState(drafts?.get(id)?.editedId)
  const [refusedText, setRefusedText] = useState("")
  const [hasHadAnswer, setHasHadAnswer] = useState(false)
  // The backend stores a question together with the start of its answer, so any later question is unsent.
  const answerIndex = messages.findLastIndex(({ role }) => role === "assistant")
  const hasUnsent = answerIndex < messages.length - 1
  const edited = messages.find((message) => message.id === editedId)
  const isBusy = status === "submitted" || status === "streaming"
  if (answerIndex >= 0 && !hasHadAnswer) setHasHadAnswer(true)
  // Without an ID, `regenerate` would repeat a failed regeneration of an earlier answer.
  const regenerateLast = () => regenerate({ messageId: messages.at(-1)?.id })
  useEffect(() => {
    const box = messageBox.current
    if (!box) return
    const draft = drafts?.get(id)
    if (draft) box.value ||= draft.text // Even an empty assignment would hide `defaultValue`.
    drafts?.delete(id)
    return () => {
      if (box.value) drafts?.set(id, { text: box.value, editedId })
    }
  }, [drafts, id, editedId])
  if (connection === "denied") redirect("/login")

  async function send(text: string, messageId?: string) {
    setEditedId(undefined)
    setRefusedText("")
    const isEdit = messages.slice(0, answerIndex + 1).some((message) => message.id === messageId)
    if (isEdit) chatsWithEdit.add(chat)
    else chatsWithEdit.delete(chat)
    await sendMessage({ text, messageId })
    // The next message discards a refused one, and a change in another tab discards an edit.
    const isLost = isRefusal(chat.error) || !chat.messages.some((message) => textOf(message) === text)
    if (!chat.error || !isLost) return
    setRefusedText(text)
    setEditedId(messageId)
  }

  function submit(form: FormData) {
    send(String(form.get("text")), edited?.id)
  }

  function edit(message?: UIMessage) {
    const box = messageBox.current
    if (!box || (message && box.value && !confirm("Replace the text in the message box?"))) return
    setEditedId(message?.id)
    box.value = message ? textOf(message) : ""
    box.focus()
  }

  return (
    <main>
      <div className="scroller">
        <section>
          {connection === "loading" && <p role="status">Loading…</p>}
          {hasHadAnswer && messages.length === 0 && <p role="status">This chat was deleted.</p>}
          {messages.map((message, index) => (
            <Message key={message.id} message={message}>
              {index > answerIndex && <small className="unsent">{isBusy ? "Sending…" : "Not sent"}</small>}
              {message.role === "user" && !isBusy && <Button label="Edit" onClick={() => edit(message)} />}
            </Message>
          ))}
          {error && <p role="alert">{error.message}</p>}
          {error && hasUnsent && chatsWithEdit.has(chat) && (
            <p role="note">This is an edit. Sending it again replaces the original message and all later ones.</p>
          )}
          {hasFailed(messages.at(-1)) && !isBusy && <Button label="Continue" onClick={() => sendMessage()} />}
          {messages.length > 0 && !isBusy && (
            <Button label={hasUnsent ? "Send again" : "Regenerate"} disabled={isOffline} onClick={regenerateLast} />
          )}
          {hasUnsent && !isBusy && (
            <Button label="Discard" onClick={() => resetTo(messages.slice(0, answerIndex + 1))} />
          )}
        </section>
      </div>
      <footer>
        {edited && <Button label="Cancel the edit" onClick={() => edit()} />}
        {!isBusy && !edited && SUGGESTIONS.map((text) => <Button key={text} label={text} onClick={() => send(text)} />)}
        <form action={submit}>
          <input
            {...textInput}
            ref={messageBox}
            defaultValue={refusedText}
            name="text"
            placeholder="Send a message"
            aria-label="Message"
            autoFocus
          />
          {isBusy && <Button label="Stop" onClick={stop} />}
          <button type="submit" className="primary" disabled={isBusy}>
            Send
          </button>
        </form>
      </footer>
    </main>
  )
}

function hasFailed(message?: UIMessage) {
  const metadata = message?.metadata as { responseStatus?: string } | undefined
  return metadata?.responseStatus === "failed"
}
