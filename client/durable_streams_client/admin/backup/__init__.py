"""Backups of a cluster, in a folder or in a bucket of an S3-compatible store.

::

    PLACE/backups/20261220T055238Z-1234.json    what one consists of; it is there once all of its files are
    PLACE/files/<SHA-256>                       each file, however many backups have it
    PLACE/running/20261220T060001Z-backups-*    one is being made: nothing is tidied away that it may count on
    PLACE/running/20261220T060001Z-tidy-*       old ones are done away with: who makes one waits
"""
