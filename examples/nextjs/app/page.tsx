import { redirect } from "next/navigation"
import { getUser } from "@/lib/session"

/** Open a new chat. Its first message creates it. */
export default async function HomePage() {
  const user = await getUser()
  redirect(user ? `/chat/${crypto.randomUUID()}` : "/login")
}
