// The login form.
import { useState } from "react"
import { post } from "./api.js"

export function Login() {
  const [error, setError] = useState()
  const logIn = (form) => post("/login", Object.fromEntries(form)).then(() => location.replace("/"), setError)
  return (
    <form className="login" action={logIn}>
      <span className="brand">Durable Chat</span>
      <h1>Log in</h1>
      <label>
        User name <input name="user" autoComplete="username" required autoFocus />
      </label>
      <label>
        Password <input name="password" type="password" autoComplete="current-password" required />
      </label>
      {error && <p role="alert">{error.message}</p>}
      <button type="submit" className="primary">
        Log in
      </button>
      <small>
        Use <b>alice</b> with the password <b>wonderland</b>, or <b>bob</b> with <b>builder</b>.
      </small>
    </form>
  )
}
