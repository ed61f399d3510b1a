import type { ReactNode } from "react"
import { PageUser } from "@/lib/page-user"
import { getUser } from "@/lib/session"
import "./style.css"

export const metadata = { title: "Next.js chat" }

export default async function RootLayout({ children }: { children: ReactNode }) {
  const user = (await getUser()) ?? ""
  return (
    <html lang="en">
      <body>
        <PageUser key={user} user={user}>
          {children}
        </PageUser>
      </body>
    </html>
  )
}
