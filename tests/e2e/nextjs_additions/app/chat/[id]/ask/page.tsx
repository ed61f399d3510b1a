"use client";
import { useParams } from "next/navigation";
import { useEffect } from "react";
import { Message } from "@/app/message";
import { useStoredChat } from "@/lib/use-stored-chat";

/** A page that sends a message when it mounts. The example has none, because any link could then send a message. */
export default function AskPage() {
  const { id } = useParams<{ id: string }>();
  const { messages, sendMessage, error } = useStoredChat(id);
  useEffect(() => {
    sendMessage({ text: "Sent on mount" });
  }, [sendMessage]);
  return (
    <main>
      {messages.map((message) => (
        <Message key={message.id} message={message} />
      ))}
      {error && <p role="alert">{error.message}</p>}
    </main>
  );
}
