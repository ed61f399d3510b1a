"use client"
import { reportConnection } from "examples-shared"
import { unstable_isUnrecognizedActionError as isFromOtherBuild } from "next/navigation"
import { type ReactNode, type SubmitEvent, useActionState, useState, useTransition } from "react"

/** A server action that is safe to repeat. It redirects, or returns the reason for its refusal. */
type Action = (state: string, form: FormData) => Promise<string>

/** A form that keeps its input and waits through an outage. React's own would clear it, or replace the page. */
export function ActionForm({ action, children }: { action: Action; children: ReactNode }) {
  // The browser submits the form by itself until the scripts have loaded.
  const [firstRefusal, formAction] = useActionState(action, "")
  const [refusal, setRefusal] = useState(firstRefusal)
  const [isPending, startTransition] = useTransition()

  function submit(event: SubmitEvent<HTMLFormElement>) {
    event.preventDefault()
    const form = new FormData(event.currentTarget)
    if (!isPending) startTransition(async () => setRefusal(await callWithRetries(action, form)))
  }

  return (
    <form action={formAction} onSubmit={submit}>
      {children}
      {refusal && <p role="alert">{refusal}</p>}
    </form>
  )
}

async function callWithRetries(action: Action, form: FormData) {
  try {
    for (;;) {
      try {
        return await action("", form)
      } catch (error) {
        // A redirect and an exception of the action have a digest.
        if ("digest" in (error as Error) || isFromOtherBuild(error)) throw error
      }
      reportConnection(action, "reconnecting")
      await new Promise((resolve) => setTimeout(resolve, 1000))
    }
  } finally {
    reportConnection(action, "connected")
  }
}
