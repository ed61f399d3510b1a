"""Commands whose processes do not outlive the worker that runs them. POSIX only.

- ``guard``: the program that starts commands and signals their processes, and its protocol.
- ``connection``: ``GuardConnection``, the worker's side of that protocol.
- ``group``: ``ProcessGroup``, one command whose output is captured, for jobs.
- ``runner``: ``ProcessRunner``, a series of commands under one guard, for ``sub work``.

Depends on no other package of the SDK.
"""
