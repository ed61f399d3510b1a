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
    async (url, init) => {
      const headers = new Headers(init?.headers)
      headers.set("Page-User", encodeURIComponent(user))
      return replaceProxyPage(await fetch(url, { ...init, headers }))
    },
    [user],
  )
}

/** Replace a proxy's error page with a sentence. Its 404 is an outage, and must not look like a logout or a revocation. */
function replaceProxyPage(response: Response) {
  const { ok, status, statusText, headers } = response
  if (ok || headers.get("Cache-Control")?.includes("no-store")) return response
  return new Response(`The request has failed: ${status} ${statusText}`, { status: status === 404 ? 502 : status })
}
