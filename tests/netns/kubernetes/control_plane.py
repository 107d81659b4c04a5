"""A real Kubernetes control plane on one test host: etcd, API server, controllers and scheduler."""

import contextlib
import http.client
import json
import os
import shutil
import socket
from pathlib import Path
from typing import Any

from tests.house.sources import ROOT
from tests.netns.hosts import Hosts
from tests.waiting import wait_until

NAMESPACE = "team"
NAMESPACED = f"/api/v1/namespaces/{NAMESPACE}"
PROGRAMS = {
    name: shutil.which(name, path=f"{ROOT / '.venv-kubernetes/bin'}:{os.environ['PATH']}")
    for name in (
        *("etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler"),
        *("kubectl", "openssl"),
    )
}
"""The path of each program, or None if it is missing."""


class ApiError(Exception):
    """The API server has refused a request."""


class ControlPlane:
    """A cluster with three machines, spare volumes, and a namespace at the level "restricted"."""

    def __init__(self, hosts: Hosts) -> None:
        folders = list(dict.fromkeys(Path(path).parent for path in PROGRAMS.values() if path))
        self.host = hosts.add("control", shared=[each.parent for each in folders])
        scripts, system = self.host.env["PATH"].split(":", 1)
        self.host.env["PATH"] = ":".join((scripts, *map(str, folders), system))
        self._start_api_server()
        options = "--kubeconfig ~/.kube/config --leader-elect=false --secure-port 0"
        # No kubelet renews the machines' leases, so that controller would evict all pods.
        self.host.spawn(f"kube-controller-manager {options} --controllers '*,-nodelifecycle'")
        self.host.spawn(f"kube-scheduler {options}")
        self._add_hardware()
        labels = {"pod-security.kubernetes.io/enforce": "restricted"}
        self.create("/api/v1/namespaces", metadata={"name": NAMESPACE, "labels": labels})

    def _start_api_server(self) -> None:
        self.host.run(f"""
            openssl req -x509 -newkey rsa:2048 -nodes -keyout key -out certificate \
                -subj /O=system:masters/CN=test -addext subjectAltName=IP:127.0.0.1
            kubectl config set-cluster test --server https://127.0.0.1:6443 \
                --certificate-authority certificate
            kubectl config set-credentials test --client-certificate certificate --client-key key
            kubectl config set-context test --cluster test --user test --namespace {NAMESPACE}
            kubectl config use-context test""")
        self.host.spawn("etcd --unsafe-no-fsync")
        server = self.host.spawn(f"""
            kube-apiserver --etcd-servers http://127.0.0.1:2379 \
                --bind-address 127.0.0.1 --advertise-address {self.host.address} \
                --tls-cert-file certificate --tls-private-key-file key \
                --client-ca-file certificate --service-account-issuer test \
                --service-account-key-file key --service-account-signing-key-file key \
                --service-cluster-ip-range 10.96.0.0/24 \
                --disable-admission-plugins TaintNodesByCondition""")
        server.expect("Serving securely", 120)
        wait_until(lambda: self.host.run("kubectl get --raw /readyz", check=False) == "ok", 120)
        # The test has no route to the hosts, but it sees their files.
        self.host.spawn("kubectl proxy --unix-socket /run/api").expect("Starting to serve")

    def _add_hardware(self) -> None:
        for name in ("machine-a", "machine-b", "machine-c"):
            self.create(
                "/api/v1/nodes",
                metadata={"name": name, "labels": {"kubernetes.io/hostname": name}},
                status={
                    "capacity": {"cpu": "8", "memory": "32Gi", "pods": "20"},
                    "conditions": [{"type": "Ready", "status": "True"}],
                },
            )
        for number in range(10):
            self.create(
                "/api/v1/persistentvolumes",
                metadata={"name": f"disk-{number}"},
                spec={
                    "capacity": {"storage": "4Gi"},
                    "accessModes": ["ReadWriteOnce"],
                    "hostPath": {"path": "/provided-by-the-kubelet"},
                },
            )

    def request(self, method: str, path: str, body: dict[str, Any] | None = None) -> Any:
        """Return the API server's reply, or raise ApiError."""
        encoding = "merge-patch+json" if method == "PATCH" else "json"
        with contextlib.closing(http.client.HTTPConnection("localhost")) as connection:
            connection.sock = socket.socket(socket.AF_UNIX)
            connection.sock.settimeout(60)
            connection.sock.connect(str(self.host.path("/run/api")))
            headers = {"Content-Type": f"application/{encoding}"}
            connection.request(method, path, json.dumps(body) if body else None, headers)
            response = connection.getresponse()
            text = response.read().decode()
        if response.status >= http.HTTPStatus.BAD_REQUEST:
            raise ApiError(f"{method} {path}: {text}")
        return json.loads(text)

    def get(self, path: str) -> Any:
        return self.request("GET", path)

    def create(self, path: str, **fields: Any) -> None:
        self.request("POST", path, fields)

    def kubectl(self, arguments: str) -> str:
        return self.host.run(f"kubectl {arguments}", timeout_s=400)
