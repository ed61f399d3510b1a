import { cluster } from "@/lib/cluster"

/** Report whether the cluster serves reads. The timeout leaves time for a failover. */
export async function GET() {
  const isAvailable = await cluster.request("HEAD", "health", { timeoutMs: 3000 }).then(
    () => true,
    (error) => error.status === 404, // The stream need not exist.
  )
  return Response.json({ isAvailable }, { status: isAvailable ? 200 : 503, headers: { "Cache-Control": "no-store" } })
}
