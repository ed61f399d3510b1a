// Switching between chats changes only the URL. The router would ask the server, and leave the page during an outage.
import { generateId } from "ai"
import { usePathname } from "next/navigation"

/** Return the ID of the open chat. Unlike `useParams`, it follows `openChat`. */
export function useChatId() {
  return usePathname().split("/")[2]
}

/** Open a chat, by default a new one. */
export function openChat(id = generateId()) {
  history.pushState(null, "", `/chat/${id}`)
}
