import { redirect } from "next/navigation"
import { ActionForm } from "@/app/action-form"
import { KeptChats } from "@/lib/kept-chats"
import { endSession, getUser } from "@/lib/session"
import { ChatList } from "./chat-list"

async function logOut(): Promise<never> {
  "use server"
  await endSession()
  redirect("/login")
}

export default async function ChatLayout({ children }: LayoutProps<"/chat">) {
  const user = await getUser()
  if (!user) redirect("/login")
  return (
    <KeptChats>
      <aside>
        <ChatList />
        <ActionForm action={logOut}>
          {user} <button type="submit">Log out</button>
        </ActionForm>
      </aside>
      {children}
    </KeptChats>
  )
}
