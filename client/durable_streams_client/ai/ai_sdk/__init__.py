"""The chat backend for Vercel's AI SDK. ``client/js/server/ai-sdk`` is its JavaScript counterpart.

``backend`` has the routes. ``requests`` derives the new conversation from a request and the ``transcript``, ``log``
commits it, and ``responses`` writes and follows the answer. ``recovery`` continues the answers that fail.
"""
