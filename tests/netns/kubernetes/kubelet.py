"""Imitates the kubelets of all machines, and the cluster's DNS.

Each pod is a new host with a new IP address. The kubelet provides volumes, fsGroup, variables,
sidecars, startup and readiness probes, preStop hooks and restarts. It has no liveness probes, and
enforces no limits, seccomp profile or NetworkPolicy.
"""

import base64
import subprocess
import threading
import time
from concurrent.futures import Future, ThreadPoolExecutor, wait
from pathlib import Path
from typing import Any

from tests.netns.hosts import Host, Hosts
from tests.netns.kubernetes.container import Container
from tests.netns.kubernetes.control_plane import NAMESPACE, NAMESPACED, ControlPlane

_SYNC_S = 0.5
_RESTART_S = 1.0


class Pod:
    """The life of one pod. ``manifest`` is its object in the API."""

    def __init__(self, plane: ControlPlane, manifest: Any, host: Host, disks: Path) -> None:
        self._plane, self._spec, self._disks = plane, manifest["spec"], disks
        self.name, self.uid = manifest["metadata"]["name"], manifest["metadata"]["uid"]
        self.host = host
        self.containers: dict[str, Container] = {}
        self.is_ready = False
        self.deleted = threading.Event()
        self._volumes = {each["name"]: self._mount(each) for each in self._spec["volumes"]}

    def run(self) -> None:
        """Run the containers until the pod is deleted, and then confirm the deletion."""
        sidecars, (main,) = self._spec.get("initContainers", []), self._spec["containers"]
        self._report(is_ready=False)
        for each in sidecars:
            self._start(each)
        while not self.deleted.wait(_RESTART_S):
            self._supervise(main)
        deadline = time.monotonic() + self._spec["terminationGracePeriodSeconds"]
        for each in (main, *sidecars):
            self._stop(each, deadline)
        self.host.power_off()
        options = {"gracePeriodSeconds": 0, "preconditions": {"uid": self.uid}}
        self._plane.request("DELETE", f"{NAMESPACED}/pods/{self.name}", options)

    def _mount(self, volume: Any) -> Path:
        path, context = self._disks / f"{self.uid}-{volume['name']}", self._spec["securityContext"]
        if claim := volume.get("persistentVolumeClaim"):
            bound = self._plane.get(f"{NAMESPACED}/persistentvolumeclaims/{claim['claimName']}")
            path = self._disks / bound["spec"]["volumeName"]
        if path.exists() and context.get("fsGroupChangePolicy") == "OnRootMismatch":
            return path
        path.mkdir(exist_ok=True)
        if secret := volume.get("secret"):
            files = self._plane.get(f"{NAMESPACED}/secrets/{secret['secretName']}")["data"]
            for name, data in files.items():
                (path / name).write_bytes(base64.b64decode(data))
                (path / name).chmod(secret["defaultMode"])
        subprocess.run(["chgrp", "-R", str(context["fsGroup"]), path], check=True)
        subprocess.run(["chmod", "-R", "g+rX" if secret else "g+rwX", path], check=True)
        subprocess.run(["chmod", "g+s", path], check=True)
        return path

    def _variable(self, spec: Any, variable: Any) -> str:
        match variable:
            case {"value": value}:
                return str(value)
            case {"valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}}:
                return str(self.name)
            case {"valueFrom": {"fieldRef": {"fieldPath": "metadata.namespace"}}}:
                return NAMESPACE
            case {"valueFrom": {"resourceFieldRef": {"resource": "limits.cpu"}}}:
                return str(spec["resources"]["limits"]["cpu"])
        raise AssertionError(f"this kubelet cannot provide {variable}")

    def _start(self, spec: Any) -> Container:
        """Start a container, and wait until its startup probe succeeds or it ends."""
        self.containers[spec["name"]] = container = Container(
            self.host,
            spec["command"],
            user=self._spec["securityContext"]["runAsUser"],
            env={each["name"]: self._variable(spec, each) for each in spec.get("env", ())},
            mounts={m["mountPath"]: self._volumes[m["name"]] for m in spec["volumeMounts"]},
            is_read_only=spec["securityContext"].get("readOnlyRootFilesystem", False),
        )
        probe, failures = spec.get("startupProbe"), 0
        while container.is_running and not self.deleted.is_set() and not _passes(container, probe):
            failures += 1
            assert failures < probe["failureThreshold"], f"{self.name} fails its startup probe"
            self.deleted.wait(probe["periodSeconds"])
        return container

    def _supervise(self, spec: Any) -> None:
        """Run a container and report its readiness, until it ends or the pod is deleted."""
        container, probe = self._start(spec), spec.get("readinessProbe")
        while container.is_running and not self.deleted.is_set():
            self._report(is_ready=_passes(container, probe))
            self.deleted.wait(probe["periodSeconds"] if probe else _RESTART_S)
        self._report(is_ready=False)
        if not container.is_running:
            print(f"a container of {self.name} has ended:\n{container.program.output}")

    def _stop(self, spec: Any, deadline: float) -> None:
        container = self.containers.get(spec["name"])
        if container is not None and container.is_running:
            if hook := spec.get("lifecycle", {}).get("preStop"):
                container.succeeds(hook["exec"]["command"], deadline - time.monotonic())
            container.terminate(deadline - time.monotonic())

    def _report(self, *, is_ready: bool) -> None:
        path = f"{NAMESPACED}/pods/{self.name}/status"
        status: dict[str, Any] = {"phase": "Running", "podIP": self.host.address}
        if is_ready != self.is_ready:
            now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
            ready = {"type": "Ready", "status": str(is_ready), "lastTransitionTime": now}
            status["conditions"] = [ready]
        self._plane.request("PATCH", path, {"status": status})
        self.is_ready = is_ready


def _passes(container: Container, probe: Any) -> bool:
    return probe is None or container.succeeds(probe["exec"]["command"], probe["timeoutSeconds"])


class Kubelet:
    """Runs every pod that the scheduler has placed, each in a thread."""

    def __init__(self, plane: ControlPlane, hosts: Hosts) -> None:
        self._plane, self._hosts = plane, hosts
        self._disks = hosts.folder / "disks"
        self._disks.mkdir()
        self.has_dns = True
        """Whether the pods can resolve each other's names."""
        self.link: dict[str, float] = {}
        """The arguments of Machine.shape() for new pods."""
        self._pods: dict[str, Pod] = {}
        self._closed = threading.Event()
        self._threads = ThreadPoolExecutor(32)
        self._lives: list[Future[None]] = []
        self._loop = self._threads.submit(self._run)

    def pod(self, prefix: str) -> Pod | None:
        """Return the current pod whose name has this prefix. Raise the error of a failed thread."""
        for each in (self._loop, *self._lives):
            if each.done():
                each.result()
        current = [each for each in list(self._pods.values()) if not each.deleted.is_set()]
        return next((each for each in current if each.name.startswith(prefix)), None)

    def _run(self) -> None:
        while not self._closed.wait(_SYNC_S):
            for manifest in self._plane.get(f"{NAMESPACED}/pods")["items"]:
                if "nodeName" in manifest["spec"]:
                    self._sync(manifest)
            records = "127.0.0.1 localhost\n" + (self._dns_records() if self.has_dns else "")
            for pod in self._pods.values():
                if pod.host.path("/etc/hosts").read_text() != records:
                    pod.host.write("/etc/hosts", records)

    def _sync(self, manifest: Any) -> None:
        name, uid = manifest["metadata"]["name"], manifest["metadata"]["uid"]
        if uid not in self._pods:
            host = self._hosts.add(f"{name}-{uid[:8]}", shared=[self._disks], **self.link)
            self._pods[uid] = Pod(self._plane, manifest, host, self._disks)
            self._lives.append(self._threads.submit(self._pods[uid].run))
        if "deletionTimestamp" in manifest["metadata"]:
            self._pods[uid].deleted.set()

    def _dns_records(self) -> str:
        """Return the names of the headless Services' endpoints, in the format of /etc/hosts."""
        slices = f"/apis/discovery.k8s.io/v1/namespaces/{NAMESPACE}/endpointslices"
        lines = []
        for each in self._plane.get(slices)["items"]:
            service = each["metadata"]["labels"]["kubernetes.io/service-name"]
            for endpoint in each["endpoints"] or ():
                if "hostname" in endpoint and endpoint["conditions"]["ready"]:
                    name = f"{endpoint['hostname']}.{service}"
                    lines.append(f"{endpoint['addresses'][0]} {name}.{NAMESPACE}.svc {name}\n")
        return "".join(sorted(lines))

    def close(self) -> None:
        """Kill all pods, and print the logs for pytest's report of a failure."""
        self._closed.set()
        wait([self._loop])
        for log in sorted(self._disks.glob("*/node/node.log")):
            print(f"{log}:\n{log.read_text(errors='replace')[-6000:]}")
        for pod in self._pods.values():
            pod.deleted.set()
            for container in list(pod.containers.values()):
                container.kill()
        self._threads.shutdown()
