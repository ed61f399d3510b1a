"""Fuzz tests for every parser and decoder of untrusted input.

A *target* (``engine.Target``; all are listed in ``targets``) pairs one input surface with the properties that it must
satisfy. Its ``check`` function takes arbitrary bytes and asserts more than the absence of exceptions:

- Accepted input is within the limits and can be stored.
- Rejected input raises the documented error.
- Encoded values round-trip.
- The result matches a reference implementation where one exists: Python's ``json``, h11, an independent date
  calculation, or a parser written from the specification.

====================  ==================================================================================
Module                Targets
====================  ==================================================================================
``requests``          append, create, read, list, headers, paths, caching: the sans-I/O HTTP decoders
``wire``              wire, splits, ops: a full HTTP connection in virtual time, with an in-memory store
``grpc_requests``     grpc, follow: write requests and live reads of the gRPC API
``link``              link: the frames that a gateway sends to a node
``peer_rpc``          peer_rpc: bootstrap and membership messages between nodes
``auth``              token, claims, scopes, policy: JWTs, scopes and the auth file
``json_text``         json, json_pieces, json_repeated: JSON mode, compared with Python's parser
``events``            sse: round trip of server-sent events
``yjs_updates``       updates: validation and merging of Yjs updates
``storage_codecs``    values, corruption, checksums, keys: the contents of the database
``files``             wal, synced_batch, seq_keys, format, identity: the files of a data directory
``configuration``     config, settings: flags, environment variables and TOML
====================  ==================================================================================

There are two ways to run the targets:

- ``test_targets`` runs the corpus and a few thousand deterministic mutations of it under pytest.
- ``make fuzz MINUTES=60`` (or ``INPUTS=10000000``) runs a campaign. It is coverage-guided if atheris (libFuzzer for
  Python) is installed, and uses seeded mutations otherwise. ``ARGS="wire json"`` selects targets. The working corpus is
  in ``.cache/fuzz``. With ``ARGS=--keep``, the smallest inputs that add coverage are saved to ``corpus/``, one escaped
  input per line, for later campaigns and for ``test_targets``.

A campaign prints each failing input as a test function. Add it to the tests of the faulty module under a descriptive
name, confirm that it fails, and then fix the bug.
"""
