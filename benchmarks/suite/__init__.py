"""The main comparison table: its cases, the one-node and three-node measurements, the runner and the report."""
