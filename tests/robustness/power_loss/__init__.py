"""Power loss tests: a shim journals a real process's file I/O, and a simulated power cut drops unsynced data."""
