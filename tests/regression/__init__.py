"""Bugs that other implementations of the protocol have shipped, and the tests that guard against each one here.

A test file without a directory is in this package. ``test_table.py`` checks that every test listed here exists, and
that every test in this package is listed.

The reference development server, with one file per stream
----------------------------------------------------------
A closing append woke readers at the old offset, so they missed the last message.
    test_closure.py::test_closing_append_reaches_waiting_long_poll
    test_closure.py::test_closing_append_reaches_open_sse_read
A torn write at the tail was kept, so appends acknowledged after it could not be read.
    test_durability.py::test_appends_after_torn_tail_are_readable
    tests/cluster/storage/rocksdb/test_crash_recovery.py::test_truncates_torn_wal_tail
A close that raced an append was lost. A delete that raced an append resurrected the stream, and appends hung.
    test_closure.py::test_acknowledged_close_survives_race_with_append
    test_races.py::test_racing_operations_are_serialized
An SSE read of a deleted stream never ended, and a second response head appeared in the log.
    test_live.py::test_sse_ends_when_stream_is_deleted
Above 2 GiB, a restart reset the tail to 0, and reads returned nothing but claimed to be up to date.
    test_large_streams.py::test_stream_works_beyond_2_gib
    test_large_streams.py::test_stream_works_beyond_2_gib_on_disk
    test_large_streams.py::test_rejects_content_length_beyond_2_gib
A read past the tail returned the tail as its next offset.
    test_live.py::test_read_past_tail_returns_requested_offset
Only a lower-case "true" closed a stream.
    test_closure.py::test_stream_closed_header_is_case_insensitive
    tests/cluster/http_api/test_headers.py::test_only_true_closes
One response read whole files on the event loop. Request bodies were unbounded. Every read caused a write.
    test_wire.py::test_response_is_sent_in_bounded_parts
    tests/cluster/http_api/test_protocol_scripts.py::test_http[append]
    test_cost.py::test_read_does_not_write_to_store
Several JSON arrays were sent before one control event.
    test_live.py::test_each_sse_catch_up_page_has_control_event
A test-only endpoint was reachable.
    test_wire.py::test_unknown_path_returns_404
The signing key changed on restart, webhook addresses were checked only as text, and subscriptions were not persisted.
    No test in this package; subscriptions and webhooks are tested in tests/cluster/features/subscriptions.

A web server plugin
-------------------
The last access time was not persisted, so all sliding TTLs had expired after a restart.
    test_durability.py::test_sliding_ttl_survives_restart
A fork lost its inherited data after a restart.
    test_forks.py::test_fork_keeps_inherited_data_after_restart
A global lock was held during each fsync, so a slow disk blocked all streams, including reads.
    test_cost.py::test_hung_disk_does_not_block_readers
After a crash, the producer state was older than the data, so a retry was stored twice.
    test_durability.py::test_producer_retry_is_deduplicated_after_crash_at_any_point
Errors from metadata writes were ignored.
    tests/cluster/storage/rocksdb/test_store.py::test_disk_error_is_permanent_and_not_retried
    tests/cluster/service/test_local.py::test_failed_store_write_is_fatal
A partial write, or an oversized item in a batch, left bytes in the stream and shifted later offsets.
    test_wire.py::test_truncated_body_stores_nothing
    test_wire.py::test_batch_with_invalid_message_stores_nothing
Readers saw bytes that had not been fsynced, and partial frames.
    test_durability.py::test_append_is_invisible_until_durable
    test_durability.py::test_create_and_delete_are_invisible_until_durable
    tests/cluster/replica/test_replica.py::test_write_is_not_applied_or_acknowledged_before_durable
The data at an offset that a client had made up was interpreted as a frame length.
    test_live.py::test_rejects_offset_inside_append
A PUT with a chunked body was treated as empty.
    test_wire.py::test_chunked_body_is_stored
Deleting a stream broke its long-polls. Wakeups between read and wait were lost. Deleting a fork source woke no reader.
    test_live.py::test_long_poll_returns_404_when_stream_is_deleted
    test_live.py::test_wakeup_between_read_and_wait_is_not_lost
    test_live.py::test_drain_or_disconnect_between_read_and_wait_is_not_lost
    test_live.py::test_expiry_wakes_waiting_readers
    test_forks.py::test_deleting_source_wakes_only_its_own_readers
Expired streams were never cleaned up, and the cleanup ignored forks.
    tests/cluster/service/test_expiry.py::test_background_task_expires_idle_streams
    test_forks.py::test_source_expiry_preserves_fork_data
The ETag was only the next offset, so a 304 hid the closure, and two ranges shared an ETag.
    test_closure.py::test_etag_changes_when_stream_closes
    test_closure.py::test_ranges_with_same_end_have_different_etags
Each SSE connection polled for new data ten times per second.
    test_live.py::test_idle_readers_do_not_poll

A server with a sharded log and one file per stream
---------------------------------------------------
A failed fsync was retried and appeared to succeed.
    tests/cluster/storage/rocksdb/test_store.py::test_disk_error_is_permanent_and_not_retried
    tests/cluster/service/test_local.py::test_failed_fsync_is_fatal_and_acknowledges_nothing
Startup overwrote sealed or recycled log segments.
    tests/cluster/storage/rocksdb/test_crash_recovery.py::test_replays_two_live_wals_in_order
    tests/cluster/storage/rocksdb/test_crash_recovery.py::test_rejects_gap_between_wals
    In addition, this server does not recycle log files.
A failed checkpoint lost track of the data that it had to persist.
    tests/cluster/storage/rocksdb/test_store.py::test_disk_error_is_permanent_and_not_retried
A torn write was visible in streams that had no entry in the log.
    Not applicable: streams have no files of their own, and the database contains only what the log applied.
Acknowledged deletes and other metadata changes were not logged.
    test_durability.py::test_every_acknowledged_operation_survives_crash
An append that returned 500 appeared later, or its retry was treated as a duplicate.
    test_durability.py::test_timed_out_append_reports_accurate_outcome_and_retry_is_deduplicated
    test_durability.py::test_timed_out_close_can_be_retried
    tests/cluster/service/test_stress.py::test_no_lost_duplicated_or_phantom_appends_under_faults
Directories were not fsynced.
    test_durability.py::test_database_directory_entry_is_fsynced_on_open
    tests/cluster/storage/test_data_dir.py::test_syncs_parent_of_each_new_directory
A corrupt metadata file or an unmounted volume caused startup to delete data.
    tests/cluster/storage/rocksdb/test_crash_recovery.py::test_rejects_bit_flip_in_synced_wal
    tests/cluster/storage/rocksdb/test_crash_recovery.py::test_rejects_missing_database
    tests/cluster/storage/test_data_dir.py::test_rejects_data_without_format_file
    Startup never deletes data here. An empty directory in place of the volume is treated as a new node.
Each stream needed its own fsync, and each append renamed a file.
    test_cost.py::test_writes_to_many_streams_share_fsyncs
    test_cost.py::test_write_size_does_not_grow_with_history
One response contained all remaining data, so four readers exhausted the memory.
    test_wire.py::test_response_is_sent_in_bounded_parts
    tests/cluster/http_server/test_limits.py::test_slow_reader_causes_backpressure_and_is_disconnected
The sub-offset of a fork counted commas instead of messages.
    test_forks.py::test_sub_offset_counts_messages_not_commas
A CRLF that was split across two chunks became two line endings.
    test_wire.py::test_crlf_split_across_appends_is_one_line_ending
    test_wire.py::test_crlf_split_at_fork_point_is_one_line_ending
    tests/cluster/http_api/test_sse.py::test_slice_boundaries_do_not_affect_output
There was no load shedding.
    tests/cluster/service/test_local.py::test_in_flight_bytes_and_operations_are_limited_and_released
The default data directory was a temporary directory.
    tests/cluster/config/test_node.py::test_defaults
An environment variable disabled fsync.
    Not applicable: the only setting that affects fsync is --in-memory, which uses no data directory.
A consensus library had a safety bug.
    tests/cluster/replica/test_replica.py::test_crash_at_every_point
    tests/cluster/raft/test_scripts.py::test_script
Published benchmarks were faster with fsync than without it.
    Not a server bug. The suite in benchmarks/ reports appends per fsync and the disk's fsync latency.

Other implementations
---------------------
Shared caches stored streams that required authorization.
    No test in this package; the "caching" target in tests/fuzz checks that private responses are not marked public.
Idle connections were billed per second, and requests from edge workers were not collapsed.
    Not applicable: these are costs of a hosting platform.
Query strings, including tokens, were logged.
    test_wire.py::test_query_string_is_not_logged
Append-and-close was not atomic.
    test_closure.py::test_append_and_close_is_atomic_across_crash
The largest TTL overflowed.
    test_durability.py::test_ttl_of_any_size_is_honored_or_rejected
A failed import deleted the original. A second router overwrote subscriptions.
    Not applicable: this server cannot import streams, and has no separate router component.
A retried fork was counted twice. The timer of a sliding TTL was not rearmed.
    test_forks.py::test_retried_fork_adds_one_reference
    test_forks.py::test_reference_counts_stay_correct_when_forks_race_deletes
    tests/cluster/service/test_expiry.py::test_background_task_expires_idle_streams
Health checks and CORS preflight requests required the API key.
    tests/cluster/telemetry/test_health.py::test_liveness_is_independent_of_readiness
    tests/cluster/http_api/test_protocol_scripts.py::test_http[cors]
A restore lost the producer state. Storage tiers lagged behind acknowledged writes.
    No test in this package; restore is tested in tests/cluster/admin, and there is no second storage tier.
An unmatched route returned an empty 200.
    test_wire.py::test_unknown_path_returns_404
Two processes could open the same data directory.
    tests/cluster/storage/rocksdb/test_store.py::test_open_store_locks_directory
The end of a stream was a transient message, which clients that connected later never received.
    test_closure.py::test_closure_is_reported_to_late_readers_and_after_restart
Event IDs were compared as text and were not unique.
    tests/cluster/streams/test_offsets.py::test_text_sorts_by_generation_then_position
Dead connections were not detected. A long-poll never returned. A restart disconnected readers abruptly.
    tests/cluster/http_api/test_protocol_scripts.py::test_http[sse]
    tests/cluster/http_api/test_protocol_scripts.py::test_http[long_poll]
    test_live.py::test_drain_ends_live_reads_with_resume_offset
The entire state was rewritten for each appended token.
    test_cost.py::test_write_size_does_not_grow_with_history
Clients were redirected to the leader. Nodes did not authenticate their peers.
    No test in this package; see tests/cluster/replica for forwarding and tests/cluster/transport for peer connections.
There was no upgrade path between storage formats.
    tests/compat/test_upgrade.py::test_serves_and_extends_fixture
Stream creation slowed down at a thousand streams. A fixed batching delay slowed down single writers.
    test_cost.py::test_writes_to_many_streams_share_fsyncs
    test_cost.py::test_idle_node_acknowledges_after_one_fsync_without_delay
"""
