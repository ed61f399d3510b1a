"""Tests of the Helm chart on a real one-node Kubernetes cluster.

Run them with ``make test-nightly PART="kubernetes kubernetes-sharding"``.

- ``install-tools.sh`` downloads Kubernetes, Helm and containerd into ``.cache/kubernetes``.
- ``node.sh`` runs the control plane and the node inside private namespaces.
- ``cluster`` starts that script and runs commands against the cluster.
- ``guide`` reads the commands and values of ``docs/operations/kubernetes.md``, which the test follows.
- ``release`` operates the Helm release and checks its streams.
- ``load`` runs producers, ``dump`` prints streams, and ``backends`` runs a bucket and a database. All three run inside
  the cluster's network.
"""
