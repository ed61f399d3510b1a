"""The chat backend for TanStack AI. ``client/js/server/tanstack`` is its JavaScript counterpart.

``backend`` has the routes. ``requests`` derives events from a request and the ``transcript``, ``log`` commits them, and
``responses`` writes the answer.
"""
