import { textInput } from "examples-shared"
import { redirect } from "next/navigation"
import { ActionForm } from "@/app/action-form"
import { startSession } from "@/lib/session"

async function logIn(_state: string, form: FormData) {
  "use server"
  const isValid = await startSession(String(form.get("user")).trim(), String(form.get("password")))
  if (!isValid) return "The user or the password is wrong."
  redirect("/")
}

export default function LoginPage() {
  return (
    <div className="login">
      <ActionForm action={logIn}>
        <h1>Next.js chat</h1>
        <p>Log in as alice with the password wonderland, or as bob with the password builder.</p>
        <input {...textInput} name="user" placeholder="User" aria-label="User" autoComplete="username" autoFocus />
        <input name="password" type="password" placeholder="Password" aria-label="Password" required />
        <button type="submit" className="primary">
          Log in
        </button>
      </ActionForm>
    </div>
  )
}
