"""A Kubernetes cluster on test hosts, for test_kubernetes_cluster.py.

control_plane.py  the real etcd, API server, controllers and scheduler
kubelet.py        an imitation of the kubelet and of DNS
container.py      an imitation of the container runtime
"""
