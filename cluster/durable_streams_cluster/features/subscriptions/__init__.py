"""Subscriptions, as values: whom a stream concerns, and who may work on what (PROTOCOL 6 and 7). Pure."""
