"""Who is asking, and what they may do: the same over HTTP and gRPC."""
