"""The leader's side of the cold tier, which keeps old data in a bucket (docs/design/cold-tier.md).

- ``tier``: the wiring of the other modules, with the startup checks and the metrics.
- ``offloader``: the selection of the data to move to the bucket.
- ``uploader``: the assembly and upload of objects.
- ``sweeper``: the rewriting of sparse objects and cut blocks, and the deletion of garbage.
- ``losses``: the detection of missing and damaged objects.
- ``checks``: the refusal of a data directory that does not match the bucket.
- ``rows``: the scans of the objects' rows and blocks.
- ``ownership``: the prefix under which this cluster may write and delete, and the detection of copies.

``streams.offloading`` applies the commands, and ``service.cold_reader`` serves reads on every node.
"""
