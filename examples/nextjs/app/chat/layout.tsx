import Link from "next/link"
import { redirect } from "next/navigation"
import { endSession, getUser } from "@/lib/session"
import { ChatList } from "./chat-list"

async function logOut() {
  "use server"
  await endSession()
  redirect("/login")
}

export default async function ChatLayout({ children }: LayoutProps<"/chat">) {
  const user = await getUser()
  if (!user) redirect("/login")
  return (
    <>
      <aside>
        <Link href="/" prefetch={false}>
          New chat
        </Link>
        <ChatList />
        <form action={logOut}>
          {user} <button type="submit">Log out</button>
        </form>
      </aside>
      {children}
    </>
  )
}
