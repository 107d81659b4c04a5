"""Runs docs/examples/order_service.py through timeouts, a lost host, an upgrade and a full stop."""

import json
import shutil
from pathlib import Path

import pytest

from tests.netns.hosts import HOME, NODE_DIRECTORY, PORT, Hosts
from tests.waiting import wait_until

pytestmark = pytest.mark.no_retry

SOURCE = (Path(__file__).parents[2] / "docs" / "examples" / "order_service.py").read_text()
UPGRADED = SOURCE.replace('("status", "count",', '("number", "status", "count",')
PRICES = {"tea": 450, "rice": 199, "salt": 75, "oil": 820, "figs": 333}
DELIVERED = 100_000
CLIENT = f"""
    import json, select, sys, urllib.request
    from concurrent.futures import ThreadPoolExecutor
    PRICES = {PRICES}

    def ask(path, **body):
        data, method = (json.dumps(body).encode(), "PUT") if body else (None, "GET")
        url, headers = "http://127.0.0.1:8000/" + path, {{"Idempotency-Key": path}}
        request = urllib.request.Request(url, data, headers, method=method)
        while True:
            try:
                with urllib.request.urlopen(request) as response:
                    return json.load(response)
            except urllib.error.HTTPError as error:
                if error.code != 504:
                    raise

    def buy(number):
        order = ask(f"orders/{{number}}", product=[*PRICES][number % 5], count=1 + number % 3)
        if number % 4 or sys.argv[1] == "settle":
            ask(f"orders/{{number}}/payment", cents=order["cents"])

    count, pool = int(sys.argv[2]), ThreadPoolExecutor(12)
    if sys.argv[1] == "shop":
        for product, price in PRICES.items():
            ask("stock/" + product, delivery="first", count={DELIVERED}, price=price)
        while not select.select([0], [], [], 0)[0]:
            list(pool.map(buy, range(count, count := count + 12)))
            print("bought", count)
    elif sys.argv[1] == "settle":
        list(pool.map(buy, range(count)))
    else:
        orders = list(pool.map(ask, [f"orders/{{number}}" for number in range(count)]))
        print(json.dumps([orders, {{each: ask("stock/" + each) for each in PRICES}}]))
"""


def serve(host):
    front_end = host.spawn("python", "order_service.py", "--remind-s", "2", "--timeout-s", "1")
    front_end.expect("Uvicorn running", 60)
    return front_end


def audit(host, count, *, is_settled=False):
    """Compare the orders and the stock with what the client has bought, and return the orders."""
    stock = {each: dict(available=DELIVERED, reserved=0, sold=0, revenue=0) for each in PRICES}
    expected = []
    for number in range(count):
        product, items, is_paid = [*PRICES][number % 5], 1 + number % 3, is_settled or number % 4
        cents = items * PRICES[product]
        expected.append(("paid" if is_paid else "unpaid", items, cents))
        stock[product]["available"] -= items
        stock[product]["sold" if is_paid else "reserved"] += items
        stock[product]["revenue"] += cents if is_paid else 0
    seen = []

    def adds_up():  # A payment does not wait for its call to the stock.
        seen[:] = json.loads(host.python(CLIENT, "read", str(count)).wait())
        latest = [each.pop("latest") for each in seen[1].values()]
        print(seen[1], "should be", stock)
        for price, history in zip(PRICES.values(), latest, strict=True):
            assert history
            assert all(each["cents"] == each["sold"] * price for each in history if "sold" in each)
        return seen[1] == stock

    wait_until(adds_up, 20)
    assert [(each["status"], each["count"], each["cents"]) for each in seen[0]] == expected
    return seen[0]


@pytest.mark.long
@pytest.mark.timeout(300)
def test_money_and_stock_add_up_after_a_lost_disk_an_upgrade_and_a_full_stop(hosts: Hosts):
    head, second, lost = map(hosts.add, ("head", "second", "lost"))
    timing = ("--lease-s", "4", "--grace-s", "1")
    head.start_head(*timing)
    for host in second, lost:
        host.join(head, "--voter")
    for host in head, lost:
        host.write("order_service.py", SOURCE)
    serve(lost)  # This host creates the shards, so it owns them and runs some.
    front_end = serve(head)
    client = head.python(CLIENT, "shop", "0")

    def await_purchases():
        client.expect(f"bought {12 * (client.output.count('bought') + 2)}", 60)

    await_purchases()
    lost.power_off()
    shutil.rmtree(lost.path(HOME))
    await_purchases()
    front_end.expect("504 Gateway Timeout")
    second.write("order_service.py", UPGRADED)
    second.run("python", "order_service.py", "--upgrade")
    client.send()
    count = int(client.wait().split()[-1])
    assert all("number" in each for each in audit(head, count))

    front_end.kill()
    for stop in [
        each.spawn("zray-node", "stop", "--dir", NODE_DIRECTORY) for each in (head, second)
    ]:
        stop.wait()
    head.reboot()
    second.reboot()
    starting = head.spawn_node("--head", "--host", head.address, *timing)
    second.spawn_node("--join", f"{head.address}:{PORT}", "--voter").wait()
    starting.wait()
    serve(second)
    before = audit(second, count)
    assert all("number" in each for each in before)

    def are_only_the_unpaid_reminded():
        pairs = zip(before, audit(second, count), strict=True)
        return all((b["reminders"] > a["reminders"]) == (b["status"] == "unpaid") for a, b in pairs)

    wait_until(are_only_the_unpaid_reminded, 20)
    second.python(CLIENT, "settle", str(count)).wait()
    audit(second, count, is_settled=True)
