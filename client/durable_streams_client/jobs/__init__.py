"""Job queues: a subscription delivers each job, and a job log records its attempts.

- ``queue``: ``JobQueue``, the application's interface.
- ``queued_job``: the streams of one job of a queue, from its submission to their expiry.
- ``outcomes``: the rules that keep a log consistent with its message. ``sub work --job-logs`` uses them too.
- ``logs``: the lookup of logs.
"""
