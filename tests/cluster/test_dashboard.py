"""Tests the dashboard in a real browser, and its Prometheus endpoint.

All tests share one node, one workload with known counts, one dashboard and one Chromium.
"""

import http.client
import importlib.util
import os
import shutil
import signal
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pytest

import zray
from tests import probes
from tests.cluster.nodes import COMMAND
from tests.waiting import wait_until
from zray.util import metrics, state

# Not imported here, because workers also import this module to run its tasks.
MISSING = [
    name
    for name in ("starlette", "uvicorn", "prometheus_client", "playwright")
    if importlib.util.find_spec(name) is None
]
CHROMIUM = shutil.which("chromium") or shutil.which("chromium-browser")

pytestmark = [
    pytest.mark.node(num_cpus=3, resources={"license": 1}),
    pytest.mark.skipif(bool(MISSING), reason=f"not installed: {', '.join(MISSING)}"),
    pytest.mark.skipif(CHROMIUM is None, reason="Chromium is not on PATH"),
    pytest.mark.slow,
]
FLAGS = [
    *("--disable-gpu", "--disable-quic", "--no-first-run", "--disable-background-networking"),
    *("--disable-component-update", "--disable-sync"),
]
MARKUP = "<script>document.title='owned'</script>"
WAIT_S = 15
LOOK_S = 0.01


SEEN = metrics.Counter("test_seen", "Numbers", tag_keys=("kind",))
SIZES = metrics.Histogram("test_sizes", boundaries=[5, 10])
LAST = metrics.Gauge("test_last")


@zray.remote
def good(number: int) -> int:
    SEEN.inc(2, tags={"kind": "odd" if number % 2 else "even"})
    SIZES.observe(number)
    return number


@zray.remote
def bad(number: int) -> None:
    raise ValueError(f"{number} is bad {MARKUP}")


# With max_calls=1 the next task waits in the node's queue, not at the first task's worker.
@zray.remote(num_cpus=0, resources={"license": 1}, max_calls=1)
def licensed(path: str) -> None:
    while not os.path.exists(path):
        time.sleep(LOOK_S)  # Runs until the tests have finished.


@zray.remote(num_cpus=0)
class Learner:
    def update(self, _value: Any) -> None:
        return None


def _named_markup() -> int:
    return 1


_named_markup.__qualname__ = _named_markup.__name__ = MARKUP


@pytest.fixture(scope="module")
def program(node: Any, tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Run 20 good and 5 failing tasks, then leave one task running and one waiting for its
    resource.
    """
    gate = tmp_path_factory.mktemp("page") / "go"
    zray.get([good.remote(number) for number in range(20)], timeout=20)
    zray.wait([bad.remote(number) for number in range(5)], num_returns=5, timeout=20)
    zray.get(zray.remote(_named_markup).remote(), timeout=20)
    learner: Any = Learner.remote()
    held = [licensed.remote(str(gate)), licensed.remote(str(gate))]
    held.append(learner.update.remote(held[0]))
    running = [("name", "=", "licensed"), ("state", "=", "RUNNING")]
    wait_until(lambda: state.list_tasks(filters=running), WAIT_S)
    yield
    gate.touch()
    zray.get(held, timeout=20)


@pytest.fixture(scope="module")
def address(program: None) -> Iterator[str]:
    """Run the dashboard command and yield the address that it prints."""
    directory = probes.node_directory()
    command = [*COMMAND, "dashboard", "--dir", directory, "--port", "0"]
    page = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
    try:
        assert page.stdout is not None
        yield page.stdout.readline().strip()
        page.terminate()
        assert page.wait(10) in (0, -signal.SIGTERM)
    finally:
        page.kill()
        page.wait()
        if page.stdout is not None:
            page.stdout.close()


@pytest.fixture(scope="module")
def browser() -> Iterator[Any]:
    from playwright.sync_api import sync_playwright

    with sync_playwright() as playwright:
        opened = playwright.chromium.launch(executable_path=CHROMIUM, args=FLAGS)
        yield opened
        opened.close()


@pytest.fixture
def tab(browser: Any) -> Iterator[Any]:
    """Yield a new browser tab that records its requests."""
    context = browser.new_context(viewport={"width": 1280, "height": 900})
    page = context.new_page()
    page.set_default_timeout(1000 * WAIT_S)
    page.asked = []
    page.on("request", lambda request: page.asked.append(request.url))
    yield page
    context.close()


def until(tab: Any, holds: str, *given: Any) -> None:
    """Wait for a JavaScript expression. The page's CSP blocks Playwright's own wait."""
    wait_until(lambda: tab.evaluate(holds, *given), WAIT_S, what=holds)


def is_live(tab: Any) -> None:
    until(tab, "document.getElementById('link').textContent === 'live'")


def sees(tab: Any, panel: str, text: str) -> None:
    shown = "([id, text]) => document.getElementById(id).textContent.includes(text)"
    until(tab, shown, [panel, text])


def test_the_dashboard_shows_running_waiting_and_failed_tasks_and_escapes_markup(
    address: str, tab: Any
) -> None:
    tab.goto(address)
    is_live(tab)
    sees(tab, "waiting", "it needs 1 license of which 0 of 1 are free")
    tab.evaluate("pausedAt = 1")  # Pauses only the task stream; the panels keep updating.
    tab.evaluate("showWaiting()")
    assert "-" not in tab.locator("#waiting em").first.text_content()
    tab.evaluate("pausedAt = 0")
    tab.locator("#waiting summary").first.press("Enter")
    sees(tab, "waiting", "→ worker licensed RUNNING")
    sees(tab, "jobs", "RUNNING")
    sees(tab, "errors", "is bad <script>")
    tab.locator("#errors summary", has_text="ValueError").press("Enter")
    sees(tab, "errors", "Traceback (most recent call last)")
    sees(tab, "functions", MARKUP)
    sees(tab, "functions", "Learner.update")
    sees(tab, "actors", "Learner")
    sees(tab, "nodes", "ALIVE")
    assert tab.title() == "zray"
    assert tab.locator("main script").count() == 0
    # No URL contains the token, and nothing is loaded from another origin.
    parts = urlsplit(address)
    assert {urlsplit(asked).netloc for asked in tab.asked if asked[:4] == "http"} == {parts.netloc}
    assert not any(parts.fragment in asked for asked in tab.asked)
    assert parts.fragment not in tab.url


@pytest.mark.quick
def test_the_dashboard_counts_match_the_state_api(address: str, tab: Any) -> None:
    tab.goto(address)
    is_live(tab)
    rows = "Object.fromEntries(shown.functions.rows.map((row) => [row.name, row]))"

    def same() -> bool:
        told = {row["name"]: (row.ran, row.failed) for row in state.list_functions()}
        seen = {name: (row["done"], row["failed"]) for name, row in tab.evaluate(rows).items()}
        return told == {name: counts for name, counts in seen.items() if counts[0]}

    wait_until(same, 10)
    seen = tab.evaluate(rows)
    assert (seen["good"]["done"], seen["bad"]["failed"]) == (20, 5)
    assert (seen["licensed"]["running"], seen["licensed"]["waiting"]) == (1, 1)
    cells = tab.locator("#functions tr", has_text="good").locator("td").all_text_contents()
    assert cells[1] == "20"


@pytest.mark.parametrize(("width", "scheme"), [(400, "light"), (1280, "dark"), (400, "dark")])
def test_narrow_and_dark_views_fit_and_the_stream_supports_the_keyboard(
    address: str, tab: Any, width: int, scheme: str
) -> None:
    tab.emulate_media(color_scheme=scheme)
    tab.set_viewport_size({"width": width, "height": 800})
    tab.goto(address)
    is_live(tab)
    assert tab.evaluate("document.documentElement.scrollWidth") == width
    assert tab.evaluate("'dark' in document.documentElement.dataset") == (scheme == "dark")
    tab.locator("[data-seconds='120']").press("Enter")
    until(tab, "boxes.length > 0")
    tab.locator("#canvas").press("ArrowLeft")
    until(tab, "!document.getElementById('tip').hidden")
    assert "worker" in tab.locator("#tip").text_content()


def test_the_dashboard_rejects_missing_tokens_framing_and_foreign_host_headers(
    address: str, tab: Any
) -> None:
    parts = urlsplit(address)
    bare = f"http://{parts.netloc}/"
    tab.goto(bare)
    until(tab, "document.getElementById('link').textContent === 'not authorized'")
    assert "zray-node dashboard" in tab.locator("#notice").text_content()
    assert tab.evaluate("Boolean(shown.nodes)") is False
    tab.goto(address)  # In the same tab, so the browser sees only a fragment change.
    tab.locator("#link.on").wait_for()
    tab.goto("about:blank")
    tab.set_content(f"<iframe src='{address}'></iframe>")
    framed = tab.frames[-1]
    assert framed.locator("#tiles").count() == 0
    connection = http.client.HTTPConnection(str(parts.hostname), parts.port or 0, timeout=10)
    connection.putrequest("GET", "/live", skip_host=True)
    connection.putheader("Host", "evil.example")
    connection.putheader("Authorization", f"Bearer {parts.fragment}")
    connection.endheaders()
    answer = connection.getresponse()
    assert answer.status == 421
    assert b"wrong host name" in answer.read()
    connection.close()


def fetch(address: str, path: str) -> tuple[int, str]:
    parts = urlsplit(address)
    connection = http.client.HTTPConnection(str(parts.hostname), parts.port or 0, timeout=10)
    connection.request("GET", path, headers={"Authorization": f"Bearer {parts.fragment}"})
    answer = connection.getresponse()
    found = answer.status, answer.read().decode()
    connection.close()
    return found


@pytest.mark.quick
def test_prometheus_reads_builtin_and_user_metrics(address: str) -> None:
    from prometheus_client.parser import text_string_to_metric_families

    LAST.set(3)
    LAST.set(7)
    wait_until(lambda: "zray_test_last 7.0" in fetch(address, "/metrics")[1], 10)
    status, text = fetch(address, "/metrics")
    assert status == 200
    samples = {
        (sample.name, *sorted(sample.labels.items())): sample.value
        for family in text_string_to_metric_families(text)
        for sample in family.samples
    }
    assert samples["zray_tasks_ended_total", ("Name", "good")] == 20
    assert samples["zray_tasks_failed_total", ("Name", "bad")] == 5
    assert samples["zray_tasks", ("Name", "licensed"), ("State", "RUNNING")] == 1
    assert samples["zray_actors", ("Name", "Learner"), ("State", "ALIVE")] == 1
    assert samples["zray_resources", ("Name", "license"), ("State", "USED")] == 1
    assert samples["zray_test_seen_total", ("kind", "odd")] == 20
    assert samples["zray_test_sizes_bucket", ("le", "10.0")] == 11
    assert samples["zray_test_sizes_count",] == 20
    assert samples["zray_test_sizes_sum",] == sum(range(20))
    assert samples["zray_test_last",] == 7
    assert zray.get_runtime_context().get_worker_id() not in text, "no label contains a worker id"


@zray.remote(num_cpus=0, recovery="replay", restart_policy=zray.RestartPolicy(on=ConnectionError))
class Ledger:
    def fail(self) -> None:
        print(f"last words {MARKUP}")
        raise ConnectionError("the database is down")

    def block(self, path: str) -> None:
        while not os.path.exists(path):
            time.sleep(LOOK_S)

    def tick(self) -> None:
        return None


def test_search_and_class_groups_lead_to_the_view_of_one_actor(
    address: str, tab: Any, tmp_path: Path
) -> None:
    ledger_class: Any = Ledger
    small: Any = zray.remote(isolation="shared")(type("Session", (), {"ping": lambda _self: 1}))
    sessions = [small.options(name=f"user-{number}").remote() for number in range(210)]
    ledger = ledger_class.options(name="ledger").remote()
    with pytest.raises(ConnectionError):
        zray.get(ledger.fail.remote(), timeout=20)
    ledger.block.remote(str(tmp_path / "go"))
    queued = [ledger.tick.remote() for _ in range(1500)]
    timer = ledger.tick.options(every=3600).remote()
    tab.goto(address)
    sees(tab, "actors", "Session210 ALIVE")
    tab.locator("#actors summary", has_text="Session").press("Enter")
    sees(tab, "actors", "More are not shown")
    tab.locator("#search").fill("USER-209")  # Beyond the first 200 rows.
    sees(tab, "actors", "Session1 ALIVE")
    sees(tab, "functions", "Nothing matches")
    tab.locator("#search").fill("ledger")
    sees(tab, "actors", "Ledger1 ALIVE")
    tab.locator("#actors a").press("Enter")
    sees(tab, "actor-mailbox-hint", "1,500 queued, 1 running")
    sees(tab, "actor-mailbox", "in block")
    sees(tab, "actor-restarts", "Ledger.fail raised ConnectionError: the database is down")
    sees(tab, "actor-timers", "every 60 min")
    sees(tab, "actor-calls", "raised")
    sees(tab, "actor-facts", 'recovery="replay"copies')
    sees(tab, "actor-log", f"last words {MARKUP}")
    assert tab.locator("main script").count() == 0

    (tmp_path / "go").touch()
    zray.get(queued, timeout=20)
    zray.cancel(timer)
    zray.kill(ledger)
    tab.set_viewport_size({"width": 400, "height": 800})
    tab.reload()
    sees(tab, "actor-facts", "killed: zray.kill() ended it")
    assert tab.evaluate("document.documentElement.scrollWidth") == 400
    tab.locator("#back").press("Enter")
    tab.locator("#overview").wait_for()
    assert (
        fetch(address, "/actor?id=nonsense")[0] == fetch(address, f"/actor?id={'0' * 32}")[0] == 404
    )
    del sessions


def test_the_dashboard_shows_the_keys_and_timers_of_a_shard(address: str, tab: Any) -> None:
    class Cart:
        def __init__(self, key):
            if key:
                zray.get_runtime_context().current_actor.ping.options(after=3600).remote()

        def ping(self):
            pass

    carts = zray.KeyedActors(Cart, name="carts", shards=1)
    zray.get([carts[key].ping.remote() for key in range(3)], timeout=20)
    tab.goto(address)
    sees(tab, "shards-hint", "1 shard: 3 keys, 3 active, 2 timers")
    tab.locator("#shards a", has_text="carts/0").press("Enter")
    sees(tab, "actor-timers-hint", "2 stored")
    carts.close()


def test_the_dashboard_reports_a_stalled_node_and_recovers_when_it_resumes(
    address: str, tab: Any
) -> None:
    tab.goto(address)
    is_live(tab)
    pid = state.ask("status")["pid"]
    os.kill(pid, signal.SIGSTOP)
    try:
        silent = "document.getElementById('link').textContent === 'the node does not answer'"
        until(tab, silent)
        assert "good" in tab.locator("#functions").text_content(), "the last state is kept"
    finally:
        os.kill(pid, signal.SIGCONT)
    is_live(tab)


def run_page(address: str, *arguments: str, path: str = "") -> subprocess.CompletedProcess[str]:
    directory = probes.node_directory()
    command = [*COMMAND, "dashboard", "--dir", directory, *arguments]
    env = {**os.environ, "PYTHONPATH": os.pathsep.join((path, str(Path.cwd())))}
    return subprocess.run(command, capture_output=True, text=True, timeout=30, check=False, env=env)


def test_dashboard_startup_errors_suggest_a_fix(address: str, tmp_path: Path) -> None:
    taken = run_page(address, "--port", str(urlsplit(address).port))
    assert taken.returncode == 1
    assert "choose another --port" in taken.stderr
    (tmp_path / "starlette.py").write_text(
        "raise ModuleNotFoundError(\"No module named 'starlette'\", name='starlette')"
    )
    missing = run_page(address, path=str(tmp_path))
    assert missing.returncode == 1
    assert "pip install prometheus-client starlette uvicorn" in missing.stderr
    open_to_all = run_page(address, "--host", "0.0.0.0")
    assert open_to_all.returncode == 2
    assert "ssh -L" in open_to_all.stderr
    assert "kubectl port-forward" in open_to_all.stderr
    for done in (taken, missing, open_to_all):
        assert "Traceback" not in done.stderr


def test_the_token_file_is_private(address: str) -> None:
    token = Path(probes.node_directory()) / "page.token"
    assert token.stat().st_mode & 0o777 == 0o600
    assert token.read_text() == urlsplit(address).fragment
