"""A Kubernetes emulator that runs the rendered Helm chart in network namespaces on one bridge.

- ``pods`` converts rendered objects to pod descriptions, without I/O.
- ``image`` builds the container image and mounts its file system.
- ``runtime`` runs a pod from the image.
- ``cluster`` emulates the kubelet and the controllers: probes, Service endpoints and rollouts.
- ``load`` generates client traffic and verifies it.
"""
