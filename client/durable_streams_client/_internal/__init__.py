"""Private helpers that the SDK's packages share.

- ``encoding``: converts user data and tokens to their wire form.
- ``lengths``: rejects request fields that no server accepts.
- ``lines``: splits blocks of bytes into lines.
- ``processes``: detects forks and gevent.
- ``retry``: the retry rules, and exponential backoff with jitter.
- ``tasks``: runs coroutines until the first one ends.
- ``urls``: removes secrets from the URLs that messages quote.

Depends only on ``errors`` and ``types``.
"""
