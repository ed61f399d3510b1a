"""The ``durable-streams`` command.

The command lives in the SDK so that the base install has it. All commands form one argparse tree. The server adds its
commands through the ``durable_streams.commands`` entry point, so this package never imports the server.

- ``main``: the entry point and the root of the tree. ``parser``: the parser class.
- ``argtypes``, ``path_types``: value parsers.
- ``common``: shared options, credentials, exit codes and input. ``output``: tables and the progress bar.
- ``signals``: Ctrl-C, Ctrl-Z and termination. ``inheritance``: the descriptors that ``run`` passes on.
- ``input_file``, ``output_file``: the files and standard streams that options name.
- ``records``, ``first_input``: the validation of input records.
- ``stream_writes``, ``stream_reads``, ``stream_management``: the commands for single streams, and ``list``.
  ``stream_options``, ``stream_output``: what they share.
- ``prefixes``, ``import_export``, ``migrate``, ``bench``, ``subscriptions``, ``token``, ``completion``:
  the other client commands. ``migrate_yjs``: the part of ``migrate`` that copies Yjs documents.
- ``postgres``: the options of Postgres Sync. ``postgres_sync``, ``postgres_slot``: its actions, which import psycopg.
- ``admin``, ``backup``, ``membership``, ``admin_output``: the operator commands. Only these import gRPC when they are
  loaded.

This package may import the rest of the SDK. No other SDK package imports it.
"""
