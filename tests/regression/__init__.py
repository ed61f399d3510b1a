"""Bugs that other implementations of the protocol have shipped, and the tests that guard against each one here.

A test file without a directory is in this package. ``test_table.py`` checks that every test listed here exists, and
that every test in this package is listed.

The reference development server, with one file per stream
----------------------------------------------------------
A closing append woke readers at the old offset, so they missed the last message.
    test_closure.py::test_an_append_that_closes_reaches_a_waiting_long_poll
    test_closure.py::test_an_append_that_closes_reaches_an_open_sse_read
A torn write at the tail was kept, so appends acknowledged after it could not be read.
    test_durability.py::test_appends_behind_a_torn_tail_are_read
    tests/cluster/storage/rocksdb/test_crash_recovery.py::test_a_torn_tail_is_cut
A close that raced an append was lost. A delete that raced an append resurrected the stream, and appends hung.
    test_closure.py::test_an_acked_close_stays_when_it_races_an_append
    test_races.py::test_racing_operations_answer_as_if_one_came_after_the_other
An SSE read of a deleted stream never ended, and a second response head appeared in the log.
    test_live.py::test_sse_on_a_deleted_stream_ends
Above 2 GiB, a restart reset the tail to 0, and reads returned nothing but claimed to be up to date.
    test_large_streams.py::test_a_stream_goes_on_beyond_two_gibibytes
    test_large_streams.py::test_a_stream_goes_on_beyond_two_gibibytes_on_disk
    test_large_streams.py::test_a_body_beyond_two_gibibytes_is_refused_by_its_length
A read past the tail returned the tail as its next offset.
    test_live.py::test_a_read_is_answered_with_the_offset_it_asked_for
Only a lower-case "true" closed a stream.
    test_closure.py::test_a_close_is_asked_for_in_any_case
    tests/cluster/http_api/test_headers.py::test_only_true_closes
One response read whole files on the event loop. Request bodies were unbounded. Every read caused a write.
    test_wire.py::test_a_response_is_bounded_whatever_is_stored
    tests/cluster/http_api/test_protocol_scripts.py::test_http[append]
    test_cost.py::test_a_read_writes_nothing
Several JSON arrays were sent before one control event.
    test_live.py::test_each_page_of_an_sse_catch_up_has_its_own_control_event
A test-only endpoint was reachable.
    test_wire.py::test_a_path_that_is_nobodys_is_not_found
The signing key changed on restart, webhook addresses were checked only as text, and subscriptions were not persisted.
    No test in this package; subscriptions and webhooks are tested in tests/cluster/features/subscriptions.

A web server plugin
-------------------
The last access time was not persisted, so all sliding TTLs had expired after a restart.
    test_durability.py::test_a_sliding_window_outlives_a_restart
A fork lost its inherited data after a restart.
    test_forks.py::test_a_fork_keeps_what_it_inherits_over_a_restart
A global lock was held during each fsync, so a slow disk blocked all streams, including reads.
    test_cost.py::test_a_disk_that_hangs_stops_no_reader
After a crash, the producer state was older than the data, so a retry was stored twice.
    test_durability.py::test_the_retry_of_a_producers_batch_is_stored_once_whenever_the_crash_came
Errors from metadata writes were ignored.
    tests/cluster/storage/rocksdb/test_store.py::test_a_failure_is_for_ever_and_never_retried
    tests/cluster/service/test_local.py::test_a_write_that_breaks_the_store_is_fatal
A partial write, or an oversized item in a batch, left bytes in the stream and shifted later offsets.
    test_wire.py::test_a_body_that_ends_before_its_time_leaves_nothing
    test_wire.py::test_a_batch_with_a_bad_message_leaves_none_of_it
Readers saw bytes that had not been fsynced, and partial frames.
    test_durability.py::test_nobody_sees_what_is_not_durable
    test_durability.py::test_a_stream_that_is_created_or_deleted_is_so_only_once_that_is_durable
    tests/cluster/replica/test_replica.py::test_nothing_is_applied_visible_or_answered_before_it_is_durable
The data at an offset that a client had made up was interpreted as a frame length.
    test_live.py::test_an_offset_inside_an_append_is_no_place_to_read_from
A PUT with a chunked body was treated as empty.
    test_wire.py::test_the_chunks_of_a_body_are_its_content
Deleting a stream broke its long-polls. Wakeups between read and wait were lost. Deleting a fork source woke no reader.
    test_live.py::test_a_long_poll_on_a_deleted_stream_is_answered
    test_live.py::test_no_wake_is_lost_between_read_and_wait
    test_live.py::test_no_end_is_lost_between_read_and_wait
    test_live.py::test_the_end_of_a_streams_time_reaches_who_waits
    test_forks.py::test_the_deletion_of_a_source_wakes_its_readers_and_leaves_those_of_its_forks
Expired streams were never cleaned up, and the cleanup ignored forks.
    tests/cluster/service/test_expiry.py::test_the_job_ends_what_nobody_asks_for
    test_forks.py::test_the_end_of_a_source_keeps_the_data_of_its_forks
The ETag was only the next offset, so a 304 hid the closure, and two ranges shared an ETag.
    test_closure.py::test_an_etag_does_not_hide_the_closure
    test_closure.py::test_two_ranges_never_share_an_etag
Each SSE connection polled for new data ten times per second.
    test_live.py::test_idle_readers_poll_nothing

A server with a sharded log and one file per stream
---------------------------------------------------
A failed fsync was retried and appeared to succeed.
    tests/cluster/storage/rocksdb/test_store.py::test_a_failure_is_for_ever_and_never_retried
    tests/cluster/service/test_local.py::test_a_failed_sync_ends_everything_and_nothing_in_flight_is_called_stored
Startup overwrote sealed or recycled log segments.
    tests/cluster/storage/rocksdb/test_crash_recovery.py::test_two_live_wals_are_read_in_turn
    tests/cluster/storage/rocksdb/test_crash_recovery.py::test_a_loss_in_the_middle_is_refused
    In addition, this server does not recycle log files.
A failed checkpoint lost track of the data that it had to persist.
    tests/cluster/storage/rocksdb/test_store.py::test_a_failure_is_for_ever_and_never_retried
A torn write was visible in streams that had no entry in the log.
    Not applicable: streams have no files of their own, and the database contains only what the log applied.
Acknowledged deletes and other metadata changes were not logged.
    test_durability.py::test_a_crash_takes_back_nothing_that_was_acknowledged_whatever_it_was
An append that returned 500 appeared later, or its retry was treated as a duplicate.
    test_durability.py::test_an_append_without_an_answer_is_not_called_refused_and_its_retry_is_no_second_one
    test_durability.py::test_a_close_without_an_answer_may_be_asked_again
    tests/cluster/service/test_stress.py::test_a_storm_loses_doubles_and_invents_nothing
Directories were not fsynced.
    test_durability.py::test_the_database_has_its_name_before_anything_is_acknowledged
    tests/cluster/storage/test_data_dir.py::test_each_new_directory_is_synced_into_the_one_above
A corrupt metadata file or an unmounted volume caused startup to delete data.
    tests/cluster/storage/rocksdb/test_crash_recovery.py::test_a_flipped_bit_is_refused
    tests/cluster/storage/rocksdb/test_crash_recovery.py::test_a_missing_database_is_refused
    tests/cluster/storage/test_data_dir.py::test_data_without_a_format_is_refused
    Startup never deletes data here. An empty directory in place of the volume is treated as a new node.
Each stream needed its own fsync, and each append renamed a file.
    test_cost.py::test_a_thousand_streams_are_created_and_appended_to_with_a_few_syncs
    test_cost.py::test_an_operation_writes_no_more_when_a_thousand_came_before_it
One response contained all remaining data, so four readers exhausted the memory.
    test_wire.py::test_a_response_is_bounded_whatever_is_stored
    tests/cluster/http_server/test_limits.py::test_a_slow_reader_holds_the_application_back_and_is_cut
The sub-offset of a fork counted commas instead of messages.
    test_forks.py::test_a_sub_offset_counts_messages_and_not_commas
A CRLF that was split across two chunks became two line endings.
    test_wire.py::test_a_line_end_split_over_two_appends_is_one_line_end
    test_wire.py::test_a_line_end_at_a_fork_point_is_one_line_end
    tests/cluster/http_api/test_sse.py::test_slices_do_not_show
There was no load shedding.
    tests/cluster/service/test_local.py::test_bytes_and_operations_in_flight_are_bounded_and_freed
The default data directory was a temporary directory.
    tests/cluster/config/test_node.py::test_defaults
An environment variable disabled fsync.
    Not applicable: the only setting that affects fsync is --in-memory, which uses no data directory.
A consensus library had a safety bug.
    tests/cluster/replica/test_replica.py::test_crash_at_every_point
    tests/cluster/raft/test_scripts.py::test_script
Published benchmarks were faster with fsync than without it.
    Not a server bug. The suite in benchmarks/ counts each server's fsync calls externally.

Other implementations
---------------------
Shared caches stored streams that required authorization.
    No test in this package; the "caching" target in tests/fuzz checks that private responses are not marked public.
Idle connections were billed per second, and requests from edge workers were not collapsed.
    Not applicable: these are costs of a hosting platform.
Query strings, including tokens, were logged.
    test_wire.py::test_what_a_query_holds_is_in_no_log
Append-and-close was not atomic.
    test_closure.py::test_a_crash_leaves_the_last_append_and_the_closure_or_neither
The largest TTL overflowed.
    test_durability.py::test_a_ttl_of_any_size_is_kept_or_refused
A failed import deleted the original. A second router overwrote subscriptions.
    Not applicable: there is no import and no second router.
A retried fork was counted twice. The timer of a sliding TTL was not rearmed.
    test_forks.py::test_a_fork_asked_for_twice_is_one_reference
    test_forks.py::test_forks_that_race_with_deletes_are_counted_right
    tests/cluster/service/test_expiry.py::test_the_job_ends_what_nobody_asks_for
Health checks and CORS preflight requests required the API key.
    tests/cluster/telemetry/test_health.py::test_live_although_not_ready
    tests/cluster/http_api/test_protocol_scripts.py::test_http[cors]
A restore lost the producer state. Storage tiers lagged behind acknowledged writes.
    No test in this package; restore is tested in tests/cluster/admin, and there is no second storage tier.
An unmatched route returned an empty 200.
    test_wire.py::test_a_path_that_is_nobodys_is_not_found
Two processes could open the same data directory.
    tests/cluster/storage/rocksdb/test_store.py::test_one_process_holds_it
The end of a stream was a transient message, which clients that connected later never received.
    test_closure.py::test_the_end_is_told_to_who_comes_late_and_after_a_restart
Event IDs were compared as text and were not unique.
    tests/cluster/streams/test_offsets.py::test_text_sorts_by_generation_then_position
Dead connections were not detected. A long-poll never returned. A restart disconnected readers abruptly.
    tests/cluster/http_api/test_protocol_scripts.py::test_http[sse]
    tests/cluster/http_api/test_protocol_scripts.py::test_http[long_poll]
    test_live.py::test_a_drain_ends_live_reads_with_their_offset
The entire state was rewritten for each appended token.
    test_cost.py::test_an_operation_writes_no_more_when_a_thousand_came_before_it
Clients were redirected to the leader. Nodes did not authenticate their peers.
    No test in this package; see tests/cluster/replica for forwarding and tests/cluster/transport for peer connections.
There was no upgrade path between storage formats.
    tests/compat/test_formats.py::test_opens_and_shows_what_was_stored
Stream creation slowed down at a thousand streams. A fixed batching delay slowed down single writers.
    test_cost.py::test_a_thousand_streams_are_created_and_appended_to_with_a_few_syncs
    test_cost.py::test_an_idle_node_answers_after_one_sync_and_no_wait
"""
