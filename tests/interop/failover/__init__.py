"""The official clients under faults, judged by what the application sees. See docs/testing/failover.md.

Modules:
    clients: One program for each client, and the table that lists them.
    workload: Runs the client programs and checks their results.
    deployment: The nodes, gateways and nginx, and the routes to them.
    faults: The process and network faults of the matrix.
    uploader: A client that sends large appends.
"""
