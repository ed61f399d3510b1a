"""The rocksdb package."""
