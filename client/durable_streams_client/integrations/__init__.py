"""Adapters that keep the state of agent frameworks in streams.

Each adapter requires its own extra, so this package imports none of them.
"""
