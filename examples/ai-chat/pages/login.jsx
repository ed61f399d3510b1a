// The login form.
import { textInput } from "examples-shared"
import { useState } from "react"
import { post } from "./api.js"

/** Return to the chat that has required the login. Only the query is used, so the link cannot lead to another site. */
function leave() {
  const query = new URLSearchParams(new URLSearchParams(location.search).get("login"))
  location.replace(query.has("team") ? "/?team" : `/?${query}`)
}

export function Login() {
  const [error, setError] = useState()
  const [isPending, setIsPending] = useState(false)

  async function logIn(event) {
    event.preventDefault() // A form's `action` would erase the fields, even after a failure.
    setError(undefined)
    setIsPending(true)
    await post("/login", Object.fromEntries(new FormData(event.target))).then(leave, setError)
    setIsPending(false)
  }

  return (
    <form className="login" onSubmit={logIn}>
      <span className="brand">Durable Chat</span>
      <h1>Log in</h1>
      <label>
        User name <input name="user" {...textInput} autoComplete="username" autoCapitalize="off" autoFocus />
      </label>
      <label>
        Password <input name="password" type="password" autoComplete="current-password" required />
      </label>
      {error && <p role="alert">{error.message}</p>}
      <button type="submit" className="primary" disabled={isPending}>
        {isPending ? "Logging in…" : "Log in"}
      </button>
      <small>
        Use <b>alice</b> with the password <b>wonderland</b>, or <b>bob</b> with <b>builder</b>.
      </small>
    </form>
  )
}
