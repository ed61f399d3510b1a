export const textInput: { required: true; autoComplete: "off"; pattern: string; title: string }
export function reportConnection(source: unknown, state: string): void
export function hasOutage(): boolean
export function watchOutage(listener: () => void): () => void
export function loadJson<Body>(url: string, options?: Omit<RequestInit, "signal">): Promise<Body>
export function ignoreDoubleClicks(): void
export const fetchBehindProxy: typeof fetch
export function isRefusal(error?: Error): boolean
