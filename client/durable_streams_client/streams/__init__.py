"""Stream handles and the readers and writers that they create.

- ``stream``: ``Stream``, the handle.
- ``producer``: ``Producer``, for batched, idempotent appends.
- ``unflushed``: the flush of producers when their client closes.
- ``record_sink``: the part of a producer that the blocking API uses.
- ``consumer``: ``Consumer``, a tailing reader that resumes after failures, and its offset stores.
- ``fetcher``, ``cursor``: the consumer's two parts, which fetch pages and track what its caller has received.
- ``iterators``: ``ShieldedIterator``, which lets an async generator continue after its caller's timeout.
- ``paging``: page-by-page reads up to the tail.
- ``prefix``: the events of all streams under a prefix, for ``Client.follow_prefix``.
- ``positions``: the saved positions from which that method resumes.
- ``read_limit``: the failure of that method at a limit on live reads that stays full.
- ``listing``: paging through a listing, and the live page of ``Client.follow_newest``.
- ``lease``: acquisition and renewal of a producer's writer lease.
- ``keep_alive``: ``KeepAlive``, which renews a stream's TTL during work that neither reads nor writes it.
- ``attempt``, ``job``: ``Attempt``, the writer of a job that may be retried, and the format of its stream.
- ``job_copy``: the writing of a copied job's markers.
- ``handle``: the protocol through which these use a ``Stream`` without importing it.

Depends on ``transport`` and lower layers.
"""
