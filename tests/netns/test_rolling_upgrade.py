"""Follows docs/operate/upgrade.md on three voters, while customers use the order service."""

import json
from collections import Counter

import pytest

import zray
from tests import last_release, next_release
from tests.netns.hosts import NODE_DIRECTORY, PORT, Hosts
from tests.netns.test_order_service import DELIVERED, PRICES, SOURCE, audit
from tests.waiting import wait_until

pytestmark = pytest.mark.no_retry

DIR = ("--dir", NODE_DIRECTORY)
CUSTOMERS = f"""
    import json, select, time, urllib.request
    from concurrent.futures import ThreadPoolExecutor
    PRICES, port, count, longest_s = {PRICES}, "8001", 0, 0

    def ask(path, **body):
        global longest_s
        url, headers = f"http://127.0.0.1:{{port}}/{{path}}", {{"Idempotency-Key": path}}
        request = urllib.request.Request(url, json.dumps(body).encode(), headers, method="PUT")
        began = time.monotonic()
        with urllib.request.urlopen(request) as response:  # A failure ends the program.
            longest_s = max(longest_s, (time.monotonic() - began) * (count > 0))
            return json.load(response)

    def buy(number):
        order = ask(f"orders/{{number}}", product=[*PRICES][number % 5], count=1 + number % 3)
        if number % 4:
            ask(f"orders/{{number}}/payment", cents=order["cents"])

    for product, price in PRICES.items():
        ask("stock/" + product, delivery="first", count={DELIVERED}, price=price)
    with ThreadPoolExecutor(6) as pool:
        while port:
            list(pool.map(buy, range(count, count + 12)))
            print("bought", count := count + 12)
            if select.select([0], [], [], 0.1)[0]:
                print("moved to", port := input())
    print(round(longest_s, 2), count)
"""
EXCHANGE = """
    import sys, numpy as np, zray

    @zray.remote(max_restarts=-1, recovery="replay", survives="node")
    class Shelf:
        def __init__(self): self.things = {}
        def put(self, name, things): self.things[name] = things
        def get(self, name): return self.things[name]
        def add(self, a, b): return a + b

    @zray.remote(num_cpus=0)
    def use(things):
        array, handle, method = things
        total = zray.get(handle.add.remote(1, 2)) + zray.get(method.remote(3, 4))
        return zray.__version__, int(zray.get(array).sum()) + total

    zray.init(namespace="shop")
    shelf = Shelf.options(name="shelf", lifetime="detached", get_if_exists=True).remote()
    zray.get(shelf.put.remote(zray.__version__, [zray.put(np.ones(1 << 18)), shelf, shelf.add]))
    print("stored")
    things = zray.get(shelf.get.remote(input()))
    tasks = [use.options(resources={name: 1}).remote(things) for name in sys.argv[1:]]
    print(*(f"{release}:{total - (1 << 18)}" for release, total in zray.get(tasks)))
    input()  # The other driver needs this one's array.
"""
READ_MARK = f"""
    import zray, zray.util.kv
    zray.init()
    print(zray.util.kv.get({next_release.KV_KEY}, namespace="next"))
"""


class Installations:
    """Both releases, of which each host has one on its PATH."""

    def __init__(self, hosts, folder, other):
        self._hosts, self._folder, self._paths = hosts, folder, {}
        self._other, self._programs = other.NAME, other.install(folder)

    def add(self, name):
        host = self._hosts.add(name, shared=[self._folder])
        path = host.env["PATH"]
        self._paths = {zray.__version__: path, self._other: f"{self._programs}:{path}"}
        return host

    def on(self, host, release):
        host.env["PATH"] = self._paths[release]
        return host


def releases_in_status(host):
    report = json.loads(host.run("zray-node", "status", "--json", *DIR))
    living = (row for row in report["all_nodes"] if row["state"] != "DEAD")
    return {row["node_name"]: row["versions"]["zray"] for row in living}, report["cluster_version"]


def is_healthy(host):
    problems = json.loads(host.run("zray-node", "status", "--json", *DIR))["problems"]
    print(host.name, "reports", problems)
    return not problems


@pytest.mark.timeout(900)
@pytest.mark.parametrize("other", [last_release, next_release], ids=["last", "next"])
def test_no_call_fails_during_an_upgrade_a_rollback_and_a_raise(hosts: Hosts, tmp_path, other):
    installed, is_next = Installations(hosts, tmp_path / "other", other), other is next_release
    old, new = (zray.__version__, other.NAME) if is_next else (other.NAME, zray.__version__)
    *voters, shop = (installed.on(installed.add(each), old) for each in ("a", "b", "c", "shop"))
    a, b, c = voters
    a.start_head()
    for host in b, c:
        host.join(a, "--voter")
    shop.connect(a)

    def deploy(source):
        shop.write("order_service.py", source.replace('"auto", ', ""))

    # Today's example needs the cluster version of this release.
    deploy(SOURCE if is_next else last_release.read("docs/examples/order_service.py"))

    def serve(release, port):
        front_end = installed.on(shop, release).spawn("python", "order_service.py", "--port", port)
        front_end.expect("Uvicorn running", 60)
        return front_end

    old_front_end = serve(old, "8001")
    customers = shop.python(CUSTOMERS)

    def await_purchases():
        customers.expect(f"bought {12 * (customers.output.count('bought') + 3)}\n", 60)

    def start(host):
        role = ["--head", "--host", a.address] if host is a else ["--join", f"{a.address}:{PORT}"]
        return host.spawn_node(*role, *([] if host is a else ["--voter"]))

    def replace(host, release, *, by_signal=False):
        """The command of one release drains the node of the other. systemd sends SIGTERM."""
        installed.on(host, release)
        if by_signal:
            pid = json.loads(host.path(f"{NODE_DIRECTORY}/node.json").read_text())["pid"]
            host.run("kill", str(pid))
        else:
            host.run("zray-node", "drain", "self", "--timeout", "40", *DIR, timeout_s=120)
        wait_until(lambda: not host.daemons(), 60)
        assert host.node_log().rpartition("has ended: ")[2].splitlines()[0] == "drained"
        assert ("cluster-version --raise" in start(host).wait()) == (release == new)
        wait_until(lambda: is_healthy(host), 60)
        await_purchases()

    def marks():
        journals = (
            file for host in voters for file in host.path(NODE_DIRECTORY).rglob("*.journal")
        )
        return (
            any(next_release.GREETED in host.node_log() for host in voters),
            "yes" in installed.on(shop, new).python(READ_MARK).wait(),
            any(next_release.NOTE in file.read_bytes() for file in journals),
        )

    await_purchases()
    replace(a, new)
    replace(b, new, by_signal=True)
    current = other.PROTOCOL - is_next
    for host, command in (a, old), (c, new), (a, new), (c, old):
        expected = {"a": new, "b": new, "c": old}, current
        assert releases_in_status(installed.on(host, command)) == expected
    refusal = a.run("zray-node", "cluster-version", "--raise", *DIR, check=False)
    assert f"on c runs zray {old}" in refusal

    # Each local driver has the other release than its node.
    drivers = [installed.on(*pair).python(EXCHANGE, "a", "c") for pair in ((b, old), (c, new))]
    for driver in drivers:
        driver.expect("stored", 60)
    for driver, other in zip(drivers, (new, old), strict=True):
        driver.send(other)
        driver.expect(f"{new}:10 {old}:10", 60)
    for driver in drivers:
        driver.send()
        driver.wait()

    replace(a, old)  # It reads the tables and the journals that the new release has written.
    replace(b, old)
    assert releases_in_status(c) == (dict.fromkeys("abc", old), current)
    replace(c, new)
    replace(b, new)
    replace(a, new, by_signal=True)
    assert marks() == (False, False, False)
    refusal = installed.on(b, new).run("zray-node", "cluster-version", "--raise", *DIR, check=False)
    assert f"on shop) runs zray {old}" in refusal

    new_front_end = serve(new, "8002")
    customers.send("8002")
    customers.expect("moved to 8002")
    old_front_end.terminate()
    wait_until(lambda: old not in b.run("zray-node", "cluster-version", *DIR), 30)
    assert "has risen" in b.run("zray-node", "cluster-version", "--raise", *DIR)
    assert releases_in_status(c) == (dict.fromkeys("abc", new), current + 1)
    wait_until(lambda: marks() == (is_next,) * 3, 60)

    too_late = f" {current}) cannot use the cluster version"
    assert too_late in installed.on(shop, old).python(READ_MARK).wait(check=False)
    installed.on(c, old).run("zray-node", "drain", "self", *DIR, timeout_s=120)
    wait_until(lambda: not c.daemons(), 60)
    assert too_late in start(c).wait(check=False)
    start(installed.on(c, new)).wait()
    await_purchases()

    deploy(SOURCE)
    installed.on(shop, new).run("python", "order_service.py", "--upgrade")
    await_purchases()
    last_front_end = serve(new, "8000")
    customers.send("8000")
    customers.expect("moved to 8000")
    await_purchases()

    customers.send()
    longest_s, count = customers.wait().split()[-2:]
    print(f"{count} orders, and the longest request took {longest_s} s")
    audit(shop, int(count))
    # The audit repeats a request after a timeout, and nobody awaits a payment's call to the stock.
    front_ends = old_front_end, new_front_end, last_front_end
    lines = [line for each in front_ends for line in each.output.splitlines()]
    assert [each for each in lines if not each.startswith("INFO:")] == []
    replies = Counter(each.rpartition('" ')[2] for each in lines if "HTTP/1.1" in each)
    print("the front ends have replied with", replies)
    assert replies.keys() == {"200 OK"}
