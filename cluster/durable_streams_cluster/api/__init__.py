"""The protocol-independent stream service interface, shared by the HTTP and gRPC APIs.

A node implements it in ``service``, and a standalone gateway in ``gateway``.

Modules:
    interface: The ``StreamService`` protocol and its result types.
    validation: Request rules that apply to both HTTP and gRPC.
    deployment: The check of the deployment ID that a client expects.
    shards: Calls between shards.
    future: The pending outcome of a write.
    incarnation: Binding of destructive writes to the incarnation of their stream.
    watch: Change notifications for live readers.
    live_cursor: The position of a live read, which every protocol uses.
    page_reservation: The memory that a task reserves for the page that it has read.

May depend on ``streams`` and lower layers.
"""
