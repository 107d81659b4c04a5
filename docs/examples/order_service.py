"""An order service: an async web front end, and a durable actor for each order and each product.

Start it on any node of a cluster of two or more nodes. The front end keeps no state, so several can
run. For 24 hours, a client may repeat a PUT that names a delivery or has an Idempotency-Key header.

    curl -X PUT localhost:8000/stock/tea -d '{"delivery": "d1", "count": 10, "price": 450}'
    curl -X PUT localhost:8000/orders/17 -H 'Idempotency-Key: a' -d '{"product": "tea", "count": 2}'
    curl -X PUT localhost:8000/orders/17/payment -H 'Idempotency-Key: b' -d '{"cents": 900}'
    curl localhost:8000/stock/tea
"""

import argparse

import uvicorn
from starlette.applications import Starlette
from starlette.responses import JSONResponse
from starlette.routing import Route

import zray


class Stock:
    """The items and the revenue of one product. Prices are in cents."""

    def __init__(self, product):
        self.history = zray.StoredList()  # A call loads only the items that it uses.
        self.price = self.available = self.reserved = self.sold = self.revenue = 0

    def __setstate__(self, state):  # An earlier version has stored no history.
        vars(self).update({"history": zray.StoredList(), **state})

    def deliver(self, delivery, count, price):
        check_positive(count, price)
        self.available, self.price = self.available + count, price
        self.history.append({"delivery": delivery, "count": count})

    def reserve(self, count):
        if count > self.available:
            raise ValueError(f"only {self.available} are in stock")
        self.available, self.reserved = self.available - count, self.reserved + count
        return count * self.price

    def sell(self, count, cents):
        self.reserved, self.sold = self.reserved - count, self.sold + count
        self.revenue += cents
        self.history.append({"sold": count, "cents": cents})

    @zray.method(read_only=True)
    def view(self):
        names = "available", "reserved", "sold", "revenue"
        return {name: getattr(self, name) for name in names} | {"latest": self.history[-5:]}


class Order:
    """One order, which reminds its customer until it is paid."""

    def __init__(self, number):
        self.number, self.status = number, "new"
        self.count = self.cents = self.reminders = 0

    async def place(self, stock, count, remind_s):
        check_positive(count)
        if self.status != "new":
            raise ValueError(f"order {self.number} exists already")
        # Other orders run during this wait. After a crash, the stock repeats its first reply.
        self.cents = await stock.reserve.remote(count)
        self.stock, self.count, self.status = stock, count, "unpaid"
        me = zray.get_runtime_context().current_actor
        self.reminder = me.remind.options(every=remind_s).remote()

    def pay(self, cents):
        if self.status != "unpaid" or cents != self.cents:
            raise ValueError(f"order {self.number} is {self.status} and costs {self.cents} cents")
        self.status = "paid"  # It commits together with the end of the timer and the call.
        zray.cancel(self.reminder)
        self.stock.sell.remote(self.count, self.cents)

    def remind(self):
        self.reminders += 1
        print(f"order {self.number}: please pay {self.cents} cents")

    @zray.method(read_only=True)  # A GET creates no order, and does not wait for place().
    def view(self):
        return {name: getattr(self, name) for name in ("status", "count", "cents", "reminders")}


def check_positive(*numbers):
    if not all(type(each) is int and each > 0 for each in numbers):
        raise ValueError("counts and prices must be positive integers")


def front_end(orders, stock, remind_s, timeout_s=10):
    def route(path, actors, method, arguments=dict):
        async def handle(request):
            actor = actors[request.path_params["key"]]
            try:
                if request.method == "PUT":
                    body = arguments(**await request.json())
                    name = body.get("delivery", request.headers.get("Idempotency-Key"))
                    put = getattr(actor, method).options(request_id=name, timeout=timeout_s)
                    await put.remote(**body)  # A repeat gets the first outcome, even an error.
                return JSONResponse(await actor.view.options(timeout=timeout_s).remote())
            except zray.exceptions.DeadlineExceededError:
                return JSONResponse({"error": "no answer in time: repeat the request"}, 504)
            except (TypeError, ValueError) as error:
                return JSONResponse({"error": str(getattr(error, "cause", error))}, 400)

        return Route(path, handle, methods=["GET", "PUT"])

    def order(product, count):
        return {"stock": stock[product], "count": count, "remind_s": remind_s}

    deliver = route("/stock/{key}", stock, "deliver")
    place = route("/orders/{key}", orders, "place", order)
    return Starlette(routes=[deliver, place, route("/orders/{key}/payment", orders, "pay")])


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--port", type=int, default=8000)
    parser.add_argument("--remind-s", type=float, default=86_400, help="time between reminders")
    parser.add_argument("--timeout-s", type=float, default=10, help="deadline of each call")
    parser.add_argument("--upgrade", action="store_true", help="move the actors to edited code")
    args = parser.parse_args()

    zray.init("auto", namespace="shop")
    options = {"shards": 3, "lifetime": "detached", "durable": True, "survives": "node"}
    stock = zray.KeyedActors(Stock, name="stock", **options)
    orders = zray.KeyedActors(Order, name="orders", **options)
    if args.upgrade:
        zray.upgrade(stock, Stock)
        zray.upgrade(orders, Order)
    else:
        uvicorn.run(front_end(orders, stock, args.remind_s, args.timeout_s), port=args.port)


if __name__ == "__main__":
    main()
