import { getToolName, isToolUIPart, type UIMessage } from "ai"
import type { ReactNode } from "react"

export function Message({ message, children }: { message: UIMessage; children?: ReactNode }) {
  return (
    <article className={message.role}>
      {message.parts.map((part, index) => (
        <Part key={index} part={part} />
      ))}
      {children}
    </article>
  )
}

export function textOf(message: UIMessage) {
  return message.parts.find((part) => part.type === "text")?.text ?? ""
}

function Part({ part }: { part: UIMessage["parts"][number] }) {
  if (part.type === "text") return <p className="text">{part.text}</p>
  if (part.type === "reasoning") return <p className="reasoning">{part.text}</p>
  if (!isToolUIPart(part)) return null
  return (
    <p className="tool">
      <code>
        {getToolName(part)}({JSON.stringify(part.input)})
      </code>
      <output>{part.errorText ?? String(part.output ?? "Running…")}</output>
    </p>
  )
}
