"""The protocol-independent stream service interface, shared by the HTTP and gRPC APIs.

A node implements it in ``service``, and a standalone gateway in ``gateway``.

Modules:
    interface: The ``StreamService`` protocol and its result types.
    validation: Request rules that apply to both HTTP and gRPC.
    deployment: The check of the deployment ID that a client expects.
    shards: Calls between shards.
    future: The pending outcome of a write.
    incarnation: Binding of destructive writes to the incarnation of their stream.
    backlog, load_shedding: The writes that wait under load, and their rejection under overload.
    write_shares: The share of each principal in the writes in flight.
    watch: Change notifications for live readers.
    live_cursor: The position of a live read, which every protocol uses.
    backpressure: Read backpressure, through a memory budget for unsent responses.
    page_budget: The memory budget of the pages that requests hold.
    page_memory: Upper bounds of the memory that the cached encodings of a page take.

May depend on ``streams`` and lower layers.
"""
