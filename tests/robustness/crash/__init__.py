"""Crash tests: SIGKILL a node under load, and compare the recorded history with the data that survived."""
