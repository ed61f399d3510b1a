"""Incremental cluster backups in a directory or an S3-compatible bucket.

A repository contains:

- ``durable-streams-repository``: an empty file that distinguishes a repository from a mistyped location.
- ``backups/<ID>.json``: the manifest of one backup of all shards. It is written last, after all of its files.
- ``files/<SHA-256>``: file contents, stored once and shared between backups.
- ``running/<TIME>-backup-*``: the marker of a running backup. Pruning deletes no files while it exists.
- ``running/<TIME>-prune-*``: the marker of a running prune. New backups wait while it exists.
- ``running/<TIME>-restore-*``: the marker of a running restore. Pruning deletes no backups while it exists.
"""
