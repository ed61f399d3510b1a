// A signed session cookie, which every instance can verify. Replace this file with your authentication library.
import { jwtVerify, SignJWT } from "jose"
import { cookies } from "next/headers"

const COOKIE = "nextjs-chat-session"
const PASSWORDS = new Map(Object.entries({ alice: "wonderland", bob: "builder" }))

function getSecret() {
  if (!process.env.SESSION_SECRET) throw new Error("set SESSION_SECRET to a long random string")
  return new TextEncoder().encode(process.env.SESSION_SECRET)
}

/** Return the name of the user who is logged in, or null. */
export async function getUser() {
  const cookie = (await cookies()).get(COOKIE)
  if (!cookie) return null
  const session = await jwtVerify(cookie.value, getSecret()).catch(() => null)
  return session?.payload.sub ?? null
}

/** Log a user in, and return whether the password was correct. */
export async function startSession(user: string, password: string) {
  if (PASSWORDS.get(user) !== password) return false
  const session = new SignJWT({ sub: user }).setProtectedHeader({ alg: "HS256" }).setExpirationTime("1 day")
  const store = await cookies()
  store.set(COOKIE, await session.sign(getSecret()), { httpOnly: true, sameSite: "lax" })
  return true
}

export async function endSession() {
  const store = await cookies()
  store.delete(COOKIE)
}
