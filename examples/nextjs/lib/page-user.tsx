"use client"
// All tabs share one cookie, but a login in another tab must not change this page's user.
import { createContext, type ReactNode, useCallback, useContext, useEffect } from "react"

const UserContext = createContext("")

/** Tell the other tabs who is logged in, and reload if one of them names another user. A guest's `user` is empty. */
export function PageUser({ user, children }: { user: string; children: ReactNode }) {
  useEffect(() => {
    const channel = new BroadcastChannel("user")
    channel.onmessage = ({ data }) => {
      if (data !== user) location.reload()
    }
    channel.postMessage(user)
    return () => channel.close()
  }, [user])
  return <UserContext value={user}>{children}</UserContext>
}

/** Return a `fetch` that names the page's user. The route refuses the request if the cookie is another user's. */
export function useUserFetch(): typeof fetch {
  const user = useContext(UserContext)
  return useCallback(
    (url, init) => {
      const headers = new Headers(init?.headers)
      headers.set("Page-User", encodeURIComponent(user))
      return fetch(url, { ...init, headers })
    },
    [user],
  )
}
