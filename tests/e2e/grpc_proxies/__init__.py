"""The gRPC SDK behind nginx, HAProxy and Traefik.

Modules:
    proxies: The proxies, with the documented configurations.
    deployment: The servers behind the proxies, and their faults.
    workload: One client of each kind, and the checks of their data.
"""
