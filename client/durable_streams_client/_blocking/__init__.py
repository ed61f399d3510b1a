"""The hand-written part of the blocking API. ``tools/generate_sync.py`` generates the rest, which is ``sync``.

Modules:
    threads: Operating-system threads and interruptible waits, which also work under gevent.
    loop_thread: The background event loop of a blocking client.
    record_queue: The transfer of records from blocking callers to a producer.
    exit_flush: The flush of all producers when the process exits.
    bases: The base classes of the generated classes.
"""
