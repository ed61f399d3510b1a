"""Resource control: the queues and memory budgets that nodes and gateways apply to writes and reads.

Modules:
    proposal_window: The limit on the bytes that are proposed and not yet committed.
    backlog, load_shedding: The writes that wait under load, and their rejection under overload.
    write_shares: The share of each principal in the writes in flight.
    backpressure: Read backpressure, through a memory budget for unsent responses.
    page_budget: The memory budget of the pages that requests hold.
    page_memory: Upper bounds of the memory that the cached encodings of a page take.

May depend on ``api`` and lower layers.
"""
