"""Experimental adapters that keep the state of agent frameworks in streams.

Their APIs and storage formats may change in any release.

Each adapter requires its own extra, so this package imports none of them.
"""
