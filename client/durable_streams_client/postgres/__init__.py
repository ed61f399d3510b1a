"""Postgres Sync: a connector that replicates PostgreSQL tables into a Durable State stream."""
