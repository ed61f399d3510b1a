"""Tests of the stream state machine, without HTTP, disk or clock."""
