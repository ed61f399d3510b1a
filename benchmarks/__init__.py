"""Benchmarks that load real server processes from outside. ``README.md`` has the methods and the results.

- ``suite``: the main comparison table (``python -m benchmarks``).
- ``scale``: large and long-running tests (``python -m benchmarks.scale``).
- ``scenarios``: standalone benchmarks of single features.
- ``abuse``: one node under attack (``python -m benchmarks.abuse``).
- ``profile``: CPU profiles of a leader and a follower.
- ``loadgen``, ``systems``: the load generators, and the systems under comparison.

Benchmarks may import the server, the SDK and the test helpers.
"""
