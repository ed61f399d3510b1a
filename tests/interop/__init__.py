"""Interoperability tests: the unmodified official clients against our server, and our SDK against theirs."""
