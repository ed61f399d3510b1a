export function Button({ label, ...props }: { label: string; onClick: () => void; disabled?: boolean }) {
  return (
    <button type="button" {...props}>
      {label}
    </button>
  )
}
