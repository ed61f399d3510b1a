"""What the chart renders, started: Kubernetes in miniature, in network namespaces on one bridge.

``pods`` reads rendered objects (pure), ``image`` builds the image and gives its files, ``runtime`` runs a pod of it,
``cluster`` does what the controllers do: probes, endpoints of services, rollouts. ``load`` writes and reads meanwhile.
"""
