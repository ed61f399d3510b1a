"""The subscriptions package."""
