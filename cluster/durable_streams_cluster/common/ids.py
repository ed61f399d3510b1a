"""Distinct types for identifiers, so that the type checker catches mix-ups."""

from typing import NewType

NodeId = NewType("NodeId", str)
"""A node's configured name, e.g. ``n1``."""

Term = NewType("Term", int)
"""A Raft term (thesis 3.3)."""

Index = NewType("Index", int)
"""A position in a group's Raft log; the first entry has index 1."""
