"""Checks the Kubernetes manifest for consistency, without a Kubernetes cluster.

Names, labels, ports, mounts and probes must agree. The embedded shell scripts run against a
fake zray-node.
"""

import os
import re
import shlex
import signal
import stat
import subprocess
from pathlib import Path
from typing import Any

import pytest

from tests.deploy.fakes import DEPLOY, RUN_TIMEOUT_S, Play, check_command_line
from tests.house.sources import ROOT
from tests.waiting import wait_until
from zray.errors import SecurityError
from zray.net.curve import ClusterKeys

yaml = pytest.importorskip("yaml")

MANIFEST = DEPLOY / "kubernetes.yaml"
PAGE = ROOT / "docs" / "operate" / "deploy.md"
PROBES = ("startupProbe", "readinessProbe", "livenessProbe")


@pytest.fixture(scope="module")
def objects() -> dict[str, Any]:
    """Return the manifest's objects by kind."""
    found = list(yaml.safe_load_all(MANIFEST.read_text(encoding="utf-8")))
    assert all(each["apiVersion"] and each["metadata"]["name"] for each in found)
    by_kind = {each["kind"]: each for each in found}
    assert len(by_kind) == len(found)
    return by_kind


@pytest.fixture
def pod(objects) -> dict[str, Any]:
    """Return the StatefulSet's pod spec."""
    template: dict[str, Any] = objects["StatefulSet"]["spec"]["template"]["spec"]
    return template


@pytest.fixture
def node(pod) -> dict[str, Any]:
    """Return the container that runs the node."""
    (found,) = pod["containers"]
    return found


def test_the_service_the_statefulset_and_the_policy_select_the_same_pods(objects):
    spec = objects["StatefulSet"]["spec"]
    labels = spec["template"]["metadata"]["labels"].items()
    service = objects["Service"]
    policy = objects["NetworkPolicy"]["spec"]
    chosen = [
        spec["selector"]["matchLabels"],
        service["spec"]["selector"],
        policy["podSelector"]["matchLabels"],
        *(
            each["podSelector"]["matchLabels"]
            for rule in policy["ingress"]
            for each in rule["from"]
        ),
    ]
    assert len(chosen) == 4
    for selector in chosen:
        assert selector
        assert selector.items() <= labels
    assert spec["serviceName"] == service["metadata"]["name"]


def test_pods_get_dns_names_before_they_are_ready_and_start_in_parallel(objects):
    assert objects["Service"]["spec"]["clusterIP"] == "None"
    assert objects["Service"]["spec"]["publishNotReadyAddresses"] is True
    assert objects["StatefulSet"]["spec"]["podManagementPolicy"] == "Parallel"


def test_the_ports_of_service_container_and_command_are_the_same(objects, node):
    ports = {each["name"]: each["containerPort"] for each in node["ports"]}
    served = objects["Service"]["spec"]["ports"]
    assert {each["targetPort"]: each["port"] for each in served} == ports
    script = node["command"][-1]
    assert f"--port {ports['control']} " in script
    assert f':{ports["control"]}"' in script, "joining nodes connect to the control port"


def test_the_network_policy_admits_only_nodes_on_any_port(objects):
    (rule,) = objects["NetworkPolicy"]["spec"]["ingress"]
    assert set(rule) == {"from"}, "the GCS uses its own port in addition to those of the Service"
    assert objects["NetworkPolicy"]["spec"]["policyTypes"] == ["Ingress"]


def test_every_mount_has_a_volume_and_every_volume_a_mount(objects, pod):
    claims = objects["StatefulSet"]["spec"]["volumeClaimTemplates"]
    volumes = {each["name"] for each in pod["volumes"]}
    volumes |= {each["metadata"]["name"] for each in claims}
    containers = [*pod["initContainers"], *pod["containers"]]
    mounts = {each["name"] for container in containers for each in container["volumeMounts"]}
    assert mounts == volumes


def test_the_secret_matches_the_documented_command_and_is_not_in_the_manifest(objects, pod):
    assert "Secret" not in objects
    (secret,) = [each["secret"] for each in pod["volumes"] if "secret" in each]
    made = f"kubectl create secret generic {secret['secretName']} --from-file=keys.json="
    assert made in PAGE.read_text(encoding="utf-8")
    assert made in MANIFEST.read_text(encoding="utf-8")
    (node,) = pod["containers"]
    names = [each["name"] for each in pod["volumes"] if "secret" in each]
    assert not [each for each in node["volumeMounts"] if each["name"] in names]


def test_all_probes_query_the_node_that_the_pod_starts(node):
    directory = _value(shlex.split(node["command"][-1].replace("\\\n", " ")), "--dir")
    for probe in PROBES:
        words = node[probe]["exec"]["command"]
        if probe == "readinessProbe":
            assert f"dir={directory}\n" in words[-1]
        else:
            assert words == ["zray-node", "status", "--json", "--dir", directory]
            check_command_line(words)
        assert node[probe]["timeoutSeconds"] >= 10, "a busy node may take longer than one second"
    started = node["startupProbe"]
    assert started["periodSeconds"] * started["failureThreshold"] >= 60
    alive = node["livenessProbe"]
    assert alive["periodSeconds"] * alive["failureThreshold"] >= 120


def test_a_pod_waits_for_the_copies_after_each_start_and_then_only_for_a_leader(play, node):
    def run(command: list[str], *, status: int, gcs: int = 0) -> bool:
        *shell, script = command
        play.command(
            "zray-node",
            f'echo zray-node "$@" >>"$PLAY/log"\n'
            f"case $1 in status) exit {status};; gcs) exit {gcs};; esac",
        )
        script = script.replace("/run/zray", str(play.folder))
        return not play.run(*shell, script, POD_NAME="zray-0", POD_NAMESPACE="lab").returncode

    probe, start = node["readinessProbe"]["exec"]["command"], node["command"]
    assert [run(probe, status=code) for code in (2, 3, 4, 0, 4)] == [False] * 3 + [True] * 2
    assert not run(probe, status=0, gcs=1)
    assert run(start, status=0)
    assert not run(probe, status=4)
    for line in set(play.log):
        check_command_line(line.split())


@pytest.mark.parametrize("name", ["zray", "zray-worker", "zray-autoscaler"])
def test_a_pod_runs_with_least_privilege(name):
    (pod,) = (
        each["spec"]["template"]["spec"]
        for each in _objects_of("kubernetes.yaml") + _objects_of("kubernetes-autoscale.yaml")
        if each["metadata"]["name"] == name and "template" in each["spec"]
    )
    assert pod["securityContext"]["seccompProfile"] == {"type": "RuntimeDefault"}
    assert pod["securityContext"]["runAsNonRoot"] is True
    assert pod["automountServiceAccountToken"] is False
    assert "/tmp" in [each["mountPath"] for each in pod["containers"][0]["volumeMounts"]]
    for container in [*pod.get("initContainers", ()), *pod["containers"]]:
        assert container["securityContext"]["readOnlyRootFilesystem"] is True
        assert container["securityContext"]["allowPrivilegeEscalation"] is False
        assert container["securityContext"]["capabilities"] == {"drop": ["ALL"]}


def test_service_link_variables_cannot_become_zray_settings(pod, node):
    assert pod["enableServiceLinks"] is False
    from zray.launch.config import SETTINGS

    names = [each["name"] for each in node["env"] if each["name"].startswith("ZRAY_")]
    assert names
    assert {name.removeprefix("ZRAY_").lower() for name in names} <= set(SETTINGS)


def test_the_pod_has_time_to_shut_down_gracefully(pod):
    from zray.protocol.limits import SHUTDOWN_GRACE_S

    assert pod["terminationGracePeriodSeconds"] > 5 * SHUTDOWN_GRACE_S


def _value(words: list[str], option: str) -> str:
    return words[words.index(option) + 1]


@pytest.mark.parametrize("name", ["zray-0", "zray-2", "zray-10"])
def test_every_pod_names_the_same_three_initial_voters(play, objects, node, name):
    shell, options, script = node["command"]
    assert (shell, options) == ("sh", "-euc")
    body = 'printf "%s\\n" "$@" >"$PLAY/words"\n'
    play.command("zray-node", body)
    play.command("rm", "")
    done = play.run(shell, options, script, POD_NAME=name, POD_NAMESPACE="lab")
    assert done.returncode == 0, done.stderr
    words = ["zray-node", *(play.folder / "words").read_text().split()]
    check_command_line(words)
    assert "--bootstrap" in words
    service = objects["Service"]["metadata"]["name"]
    assert _value(words, "--advertise") == f"{name}.{service}.lab.svc"
    pods = objects["StatefulSet"]
    assert _value(words, "--join").split(",") == [
        f"{pods['metadata']['name']}-{number}.{service}.lab.svc:{_value(words, '--port')}"
        for number in range(pods["spec"]["replicas"])
    ]
    mounted = [each["mountPath"] for each in node["volumeMounts"]]
    for option in ("--keys", "--dir"):
        place = _value(words, option)
        assert any(place.startswith(f"{mount}/") for mount in mounted)
        assert place not in mounted, "zray must create the directory, so that it is private"


def _copier(pod: dict[str, Any], play: Play) -> tuple[list[str], Path, Path]:
    """Return the key copier's command, source and target, redirected into the Play."""
    (container,) = pod["initContainers"]
    assert container["restartPolicy"] == "Always"
    source, target = play.folder / "secret", play.folder / "run"
    shell, options, script = container["command"]
    mounts = {each["name"]: each["mountPath"] for each in container["volumeMounts"]}
    script = script.replace(mounts["secret"], str(source)).replace(mounts["run"], str(target))
    (script, changed) = re.subn(r"sleep 10\b", "sleep 0.05", script)
    assert changed
    return [shell, options, script], source, target / "keys"


def test_the_key_copier_writes_loadable_keys_and_follows_the_secret(play, pod, node):
    command, source, target = _copier(pod, play)
    keys = ClusterKeys.create(str(play.folder / "made"))
    source.mkdir()
    secret = source / "keys.json"
    secret.write_bytes((play.folder / "made" / "keys.json").read_bytes())
    secret.chmod(0o440)
    with pytest.raises(SecurityError):
        ClusterKeys.load(str(source))
    (play.folder / "run").mkdir()
    process = subprocess.Popen(command, env=play.environment(), umask=0o022)
    try:
        wait_until((target / "keys.json").exists, RUN_TIMEOUT_S)
        copied = ClusterKeys.load(str(target))
        assert copied.server_keys() == keys.server_keys()
        keys.add(copied.roles[0])
        secret.chmod(0o640)
        secret.write_bytes((play.folder / "made" / "keys.json").read_bytes())
        wait_until(copied.reload, RUN_TIMEOUT_S, what="the rotated keys")
        assert stat.S_IMODE(target.stat().st_mode) & 0o077 == 0
        assert _value(node["command"][-1].split(), "--keys") == "/run/zray/keys"
    finally:
        process.send_signal(signal.SIGTERM)
        assert process.wait(RUN_TIMEOUT_S) == 0, "the process exits on request"
    assert os.listdir(target) == ["keys.json"]


def test_the_key_copier_keeps_the_nodes_changes_until_the_secret_changes(play, pod):
    (*shell, script), source, target = _copier(pod, play)
    source.mkdir()
    (source / "keys.json").write_text("first")

    def after_one_round() -> str:
        play.run(*shell, script.replace("sleep 0.05 & wait $!", "exit")).check_returncode()
        return (target / "keys.json").read_text()

    assert after_one_round() == "first"
    (target / "keys.json").write_text("with an issued key")
    assert after_one_round() == "with an issued key"
    (source / "keys.json").write_text("second")
    assert after_one_round() == "second"


def _objects_of(name: str) -> list[dict[str, Any]]:
    return list(yaml.safe_load_all((DEPLOY / name).read_text(encoding="utf-8")))


@pytest.mark.parametrize("name", ["kubernetes.yaml", "kubernetes-autoscale.yaml"])
def test_a_manifest_matches_the_schemas_of_kubernetes(name):
    from kubernetes_validate.utils import ValidationError, latest_version, validate

    for each in _objects_of(name):
        validate(each, latest_version(), strict=True)
    with pytest.raises(ValidationError):
        validate({**each, "spec": {**each["spec"], "misspelt": 1}}, latest_version(), strict=True)


def test_the_autoscaler_the_workers_and_their_hpa_agree(play):
    from zray.autoscaler.metrics import families
    from zray.protocol.autoscaling import LAUNCH_LABEL, NODE_TYPE_LABEL, TypeStatus

    hpa, workers, autoscaler, _policy = _objects_of("kubernetes-autoscale.yaml")
    play.command("install", "")
    play.command("zray-node", 'echo zray-node "$@" >>"$PLAY/log"')
    pods = [each["spec"]["template"]["spec"] for each in (workers, autoscaler)]
    for pod in pods:
        play.run(*pod["containers"][0]["command"], POD_NAME="w-3").check_returncode()
    drain = pods[0]["containers"][0]["lifecycle"]["preStop"]["exec"]["command"]
    worker, own_node, scale = map(str.split, play.log)
    for words in (worker, own_node, scale, drain):
        check_command_line(words)
    assert _value(drain, "--dir") == _value(worker, "--dir")
    assert int(_value(drain, "--timeout")) < pods[0]["terminationGracePeriodSeconds"]
    assert _value(worker, "--labels") == f"{NODE_TYPE_LABEL}=default,{LAUNCH_LABEL}=w-3"
    assert _value(worker, "--num-cpus") == _value(scale, "--num-cpus")
    assert hpa["spec"]["maxReplicas"] == int(_value(scale, "--max"))
    assert hpa["spec"]["scaleTargetRef"]["name"] == workers["metadata"]["name"]
    metric = hpa["spec"]["metrics"][0]["external"]["metric"]
    (wanted,) = next(families([TypeStatus("default", {}, {}, 9, 3, 0, 0, "", "")])).samples
    assert wanted[:3] == (metric["name"], metric["selector"]["matchLabels"], 3)
