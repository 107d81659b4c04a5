"""An order service: an async web front end, and a durable actor for each order and each product.

Start it on any node of a cluster of two or more nodes. The front end keeps no state, so several can
run. Each request names its order or delivery, so a client may repeat one that got no answer.

    curl -X PUT localhost:8000/stock/tea -d '{"delivery": "d1", "count": 10, "price": 450}'
    curl -X PUT localhost:8000/orders/17 -d '{"product": "tea", "count": 2}'
    curl -X PUT localhost:8000/orders/17/payment -d '{"cents": 900}'
    curl localhost:8000/stock/tea

After an edit, --upgrade moves the running orders and products to the new code.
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
        self.deliveries = set()
        self.price = self.available = self.reserved = self.sold = self.revenue = 0

    def deliver(self, delivery, count, price):
        check_positive(count, price)
        if delivery not in self.deliveries:
            self.deliveries.add(delivery)
            self.available, self.price = self.available + count, price

    def reserve(self, count):
        if count > self.available:
            raise ValueError(f"only {self.available} are in stock")
        self.available, self.reserved = self.available - count, self.reserved + count
        return count * self.price

    def sell(self, count, cents):
        self.reserved, self.sold = self.reserved - count, self.sold + count
        self.revenue += cents

    def view(self):
        return {name: getattr(self, name) for name in ("available", "reserved", "sold", "revenue")}


class Order:
    """One order, which reminds its customer until it is paid."""

    def __init__(self, number):
        self.number, self.status = number, "new"
        self.count = self.cents = self.reminders = 0

    async def place(self, stock, count, remind_s):
        check_positive(count)
        if self.status == "new":
            # Other orders run during this wait. After a crash, the stock repeats its first reply.
            self.cents = await stock.reserve.remote(count)
            self.stock, self.count, self.status = stock, count, "unpaid"
            me = zray.get_runtime_context().current_actor
            self.reminder = me.remind.options(every=remind_s).remote()

    def pay(self, cents):
        if self.status == "new" or cents != self.cents:
            raise ValueError(f"order {self.number} is {self.status} and costs {self.cents} cents")
        if self.status == "unpaid":
            # The new status, the end of the timer and the call commit together.
            self.status = "paid"
            zray.cancel(self.reminder)
            self.stock.sell.remote(self.count, self.cents)

    def remind(self):
        self.reminders += 1
        print(f"order {self.number}: please pay {self.cents} cents")

    def view(self):
        return {name: getattr(self, name) for name in ("status", "count", "cents", "reminders")}


def check_positive(*numbers):
    if not all(type(each) is int and each > 0 for each in numbers):
        raise ValueError("counts and prices must be positive integers")


def front_end(orders, stock, remind_s, timeout_s=10):
    def call(method, /, *args, **kwargs):
        return method.options(timeout=timeout_s).remote(*args, **kwargs)

    def route(path, actors, put):
        async def handle(request):
            actor = actors[request.path_params["key"]]
            try:
                if request.method == "PUT":
                    await put(actor, **await request.json())
                return JSONResponse(await call(actor.view))
            except zray.exceptions.DeadlineExceededError:
                # An order that has called the stock runs to its end, so a repeat is safe.
                return JSONResponse({"error": "no answer in time: repeat the request"}, 504)
            except (TypeError, ValueError) as error:
                return JSONResponse({"error": str(getattr(error, "cause", error))}, 400)

        return Route(path, handle, methods=["GET", "PUT"])

    def place(order, product, count):
        return call(order.place, stock[product], count, remind_s)

    routes = [
        route("/stock/{key}", stock, lambda product, **body: call(product.deliver, **body)),
        route("/orders/{key}", orders, place),
        route("/orders/{key}/payment", orders, lambda order, cents: call(order.pay, cents)),
    ]
    return Starlette(routes=routes)


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--port", type=int, default=8000)
    parser.add_argument("--remind-s", type=float, default=86_400, help="time between reminders")
    parser.add_argument("--timeout-s", type=float, default=10, help="deadline of each call")
    parser.add_argument("--upgrade", action="store_true", help="upgrade the actors and exit")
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
