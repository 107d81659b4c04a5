"""Tests the ssh launcher against fake ssh and scp commands that run locally."""

import shlex
import stat

import pytest

from tests.deploy.fakes import DEPLOY, Play, check_command_line

SCRIPT = DEPLOY / "ssh-launch"
# Each fake host has its own home directory and a permissive umask.
SSH = r"""
while :; do
  case "$1" in
    -o) shift 2 ;;
    --) shift; break ;;
    -*) shift ;;
    *) break ;;
  esac
done
[ $# -eq 2 ] || { echo "ssh: $# words" >&2; exit 255; }
printf 'ssh %s %s\n' "$1" "$2" >>"$PLAY/log"
host=${1##*@}
mkdir -p "$PLAY/hosts/$host"
cd "$PLAY/hosts/$host"
umask 000
HOST=$host HOME=$PWD bash -c "$2"
"""
SCP = r"""
preserves=""
while :; do
  case "$1" in
    -p) preserves=-p; shift ;;
    -o) shift 2 ;;
    --) shift; break ;;
    -*) shift ;;
    *) break ;;
  esac
done
printf 'scp %s %s\n' "$1" "$2" >>"$PLAY/log"
host=${2%%:*}
cp $preserves -- "$1" "$PLAY/hosts/${host##*@}/${2#*:}"
"""
HOSTS = """\
# the head
alice@h1
alice@h2 --num-cpus 8 --resources {"license":2}   # with a licence

h3 --advertise 10.0.0.3
"""


@pytest.fixture
def fleet(play: Play) -> Play:
    """Return a Play with three hosts."""
    play.command("ssh", SSH)
    play.command("scp", SCP)
    (play.folder / "home" / "hosts.txt").write_text(HOSTS, encoding="utf-8")
    return play


def commands(play: Play) -> list[str]:
    """Return the logged ssh, scp and local zray-node commands."""
    return [
        line.removeprefix("here ")
        for line in play.log
        if line.startswith(("ssh ", "scp ", "here zray-node"))
    ]


def test_a_dry_run_prints_what_up_will_do_and_does_nothing(fleet):
    told = fleet.run(SCRIPT, "up", "hosts.txt", "--keys", "keys", "--dry-run")
    assert told.returncode == 0, told.stderr
    start = "--host 0.0.0.0 --port 6380"
    copied = [
        line
        for host in ("alice@h1", "alice@h2", "h3")
        for line in (
            f"ssh {host} umask 077 && mkdir -p .zray/cluster && chmod 700 .zray/cluster",
            f"scp keys/keys.json {host}:.zray/cluster/keys.json.new",
            f"ssh {host} chmod 600 .zray/cluster/keys.json.new"
            " && mv .zray/cluster/keys.json.new .zray/cluster/keys.json",
        )
    ]
    assert told.stdout.splitlines() == [
        "zray-node keygen --dir keys",
        *copied,
        f"ssh alice@h1 zray-node start --head {start} --advertise h1 --keys .zray/cluster",
        f"ssh alice@h2 zray-node start --join h1:6380 {start} --advertise h2 --keys .zray/cluster"
        r" --num-cpus 8 --resources \{\"license\":2\}",
        f"ssh h3 zray-node start --join h1:6380 {start} --advertise h3 --keys .zray/cluster"
        " --advertise 10.0.0.3",
    ]
    assert fleet.log == []


@pytest.mark.slow
@pytest.mark.parametrize("action", ["up", "status", "keys", "down"])
def test_a_real_run_matches_its_dry_run(fleet, action):
    options = ("--keys", "keys", "--dir", "/var/tmp/a node", "--head-address", "head.internal")
    if action != "up":
        fleet.run(SCRIPT, "up", "hosts.txt", *options)
        (fleet.folder / "log").unlink()
    told = fleet.run(SCRIPT, action, "hosts.txt", *options, "--dry-run")
    assert fleet.log == []
    done = fleet.run(SCRIPT, action, "hosts.txt", *options)
    assert done.returncode == 0, done.stderr + done.stdout
    assert sorted(commands(fleet)) == sorted(told.stdout.splitlines())
    assert commands(fleet)


def test_up_starts_the_head_before_the_others_and_down_ends_it_last(fleet):
    assert fleet.run(SCRIPT, "up", "hosts.txt").returncode == 0
    started = [line.split()[0] for line in fleet.told("start")]
    assert started[0] == "h1"
    assert fleet.nodes == sorted(started) == ["h1", "h2", "h3"]
    assert fleet.run(SCRIPT, "down", "hosts.txt").returncode == 0
    assert [line.split()[0] for line in fleet.told("stop")][-1] == "h1"
    assert fleet.nodes == []


def test_host_options_reach_zray_node_verbatim(fleet):
    fleet.run(SCRIPT, "up", "hosts.txt")
    (line,) = [line for line in fleet.told("start") if line.startswith("h2 ")]
    assert line.endswith(' --num-cpus 8 --resources {"license":2}')


@pytest.mark.slow
@pytest.mark.parametrize(
    "saved",
    [
        HOSTS.replace("\n", "\r\n").encode(),
        HOSTS.replace("\n", "\r").encode(),
        HOSTS.encode("utf-8-sig"),
        HOSTS.replace(" --", "\u00a0--").encode(),
    ],
    ids=["Windows", "carriage returns only", "byte-order mark", "no-break spaces"],
)
def test_the_hosts_file_tolerates_other_line_endings_a_bom_and_no_break_spaces(fleet, saved):
    plain = fleet.run(SCRIPT, "up", "hosts.txt", "--dry-run")
    (fleet.folder / "home" / "hosts.txt").write_bytes(saved)
    assert fleet.run(SCRIPT, "up", "hosts.txt", "--dry-run").stdout == plain.stdout


def test_a_hosts_file_in_utf_16_is_rejected_with_advice(fleet):
    (fleet.folder / "home" / "hosts.txt").write_text(HOSTS, encoding="utf-16")
    done = fleet.run(SCRIPT, "up", "hosts.txt")
    assert done.returncode == 2
    assert "save it as UTF-8" in done.stderr
    assert fleet.log == []


@pytest.mark.slow
def test_keys_are_copied_with_private_permissions_and_replaced_atomically(fleet):
    assert fleet.run(SCRIPT, "up", "hosts.txt", "--keys", "keys").returncode == 0
    own = fleet.folder / "home" / "keys" / "keys.json"
    own.write_text("rotated", encoding="utf-8")
    own.chmod(0o640)  # The local mode must not matter.
    assert fleet.run(SCRIPT, "keys", "hosts.txt", "--keys", "keys").returncode == 0
    for host in ("h1", "h2", "h3"):
        folder = fleet.folder / "hosts" / host / ".zray" / "cluster"
        assert stat.S_IMODE(folder.stat().st_mode) == 0o700
        assert [path.name for path in folder.iterdir()] == ["keys.json"]
        assert stat.S_IMODE((folder / "keys.json").stat().st_mode) == 0o600
        assert (folder / "keys.json").read_text(encoding="utf-8") == "rotated"
    assert len(fleet.told("keygen")) == 1


def test_existing_keys_are_reused(fleet):
    fleet.run("zray-node", "keygen", "--dir", "keys")
    assert fleet.run(SCRIPT, "up", "hosts.txt", "--keys", "keys").returncode == 0
    assert len(fleet.told("keygen")) == 1


def test_a_failing_host_is_reported_and_the_others_start(fleet):
    path = fleet.folder / "home" / "hosts.txt"
    path.write_text("h1\nh2 --fails\nh3\n", encoding="utf-8")
    done = fleet.run(SCRIPT, "up", "hosts.txt")
    assert done.returncode == 1
    assert "up failed on: h2" in done.stderr
    assert "h2: the port is taken" in done.stdout
    assert fleet.nodes == ["h1", "h3"]


def test_no_node_joins_if_the_head_does_not_start(fleet):
    (fleet.folder / "home" / "hosts.txt").write_text("h1 --fails\nh2\n", encoding="utf-8")
    done = fleet.run(SCRIPT, "up", "hosts.txt")
    assert done.returncode == 1
    assert [line.split()[0] for line in fleet.told("start")] == ["h1"]


@pytest.mark.parametrize(
    ("words", "said"),
    [
        ((), "give a command"),
        (("up",), "give a command"),
        (("up", "nowhere.txt"), "cannot be read"),
        (("sideways", "hosts.txt"), "no command sideways"),
        (("up", "hosts.txt", "--prot", "1"), "no option --prot"),
        (("up", "hosts.txt", "--port"), "needs a value"),
        (("up", "hosts.txt", "--port", "6380; reboot"), "a port is a number"),
        (("up", "empty.txt"), "names no host"),
        (("up", "dash.txt"), "is not a host name"),
        (("keys", "hosts.txt", "--keys", "nowhere"), "has no keys.json"),
    ],
)
def test_a_usage_error_is_reported_and_nothing_runs(fleet, words, said):
    home = fleet.folder / "home"
    (home / "empty.txt").write_text("# nobody\n", encoding="utf-8")
    (home / "dash.txt").write_text("-oProxyCommand=reboot\n", encoding="utf-8")
    done = fleet.run(SCRIPT, *words)
    assert done.returncode == 2
    assert said in done.stderr
    assert fleet.log == []


@pytest.mark.slow
def test_every_command_line_is_valid_for_zray_node(fleet):
    for action in ("up", "status", "down"):
        fleet.run(SCRIPT, action, "hosts.txt", "--dir", "node")
    lines = fleet.told("")
    assert len(lines) == 8
    for line in lines:
        check_command_line(shlex.split(line.replace('{"license":2}', "'{}'"))[1:])


@pytest.mark.slow
def test_a_second_up_starts_only_the_missing_nodes(fleet):
    fleet.run(SCRIPT, "up", "hosts.txt")
    (fleet.folder / "nodes" / "h3").unlink()
    done = fleet.run(SCRIPT, "up", "hosts.txt")
    assert (done.returncode, done.stdout.count("its node runs already")) == (0, 2)
    assert fleet.nodes == ["h1", "h2", "h3"]
