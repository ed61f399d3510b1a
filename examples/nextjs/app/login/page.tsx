import { redirect } from "next/navigation"
import { startSession } from "@/lib/session"

async function logIn(form: FormData) {
  "use server"
  const isValid = await startSession(String(form.get("user")), String(form.get("password")))
  redirect(isValid ? "/" : "/login?failed=true")
}

export default async function LoginPage({ searchParams }: PageProps<"/login">) {
  const { failed } = await searchParams
  return (
    <form className="login" action={logIn}>
      <h1>Next.js chat</h1>
      <p>Log in as alice with the password wonderland, or as bob with the password builder.</p>
      <input name="user" placeholder="User" aria-label="User" required autoFocus />
      <input name="password" type="password" placeholder="Password" aria-label="Password" required />
      {failed && <p role="alert">The user or the password is wrong.</p>}
      <button type="submit" className="primary">
        Log in
      </button>
    </form>
  )
}
