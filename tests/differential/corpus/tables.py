"""Items that use pydantic, pandas and numpy arrays."""

from datetime import date
from decimal import Decimal

import numpy as np
import pandas as pd
from pydantic import BaseModel, Field, PrivateAttr, ValidationError, field_validator

from harness.items import Refusal, call, item

PRELOAD = ["pandas", "pydantic.main", "pydantic.fields", "pydantic.functional_validators"]


class Line(BaseModel):
    article: str
    price: Decimal = Field(gt=0)

    @field_validator("article")
    @classmethod
    def normalize(cls, article):
        return article.strip().lower()


class Order(BaseModel):
    day: date = date(2024, 1, 1)
    lines: list[Line] = []
    _edits: int = PrivateAttr(0)


TEA = Line(article="Tea", price="2.50")


@item(call.add(TEA), call.add(TEA), call.export())
class Cart:
    def __init__(self, user):
        self.order = Order()

    def add(self, line):
        is_repeated = line in self.order.lines
        self.order.lines.append(line)
        self.order._edits += 1
        return self.order, is_repeated

    def export(self):
        return Order(lines=self.order.lines).model_dump_json(), self.order._edits


@item(
    call('{"lines": [{"article": " JAM", "price": "3"}]}'),
    call('{"day": "never", "lines": [{"article": "tea", "price": -1}]}'),
)
def validate(text):
    try:
        return Order.model_validate_json(text)
    except ValidationError as error:
        return [(each["loc"], each["type"]) for each in error.errors()]


@item(
    call("-1"),
    call("2"),
    call("x"),
    raises=ValidationError,
    refusals=[Refusal("*", "TaskError", "ValidationError")],
)
def strict_price(price):
    return Line(article="tea", price=price).model_dump()


SALES = pd.DataFrame(
    {"shop": pd.Categorical(list("abab")), "amount": [1.5, None, 4.0, 2.0]},
    index=pd.date_range("2024-01-01", periods=4, freq="12h", tz="UTC"),
)


@item(call.add(SALES), call.add(SALES.shift(1, freq="D")), call.daily())
class SalesReport:
    def __init__(self, key):
        self.frame = None

    def add(self, frame):
        self.frame = pd.concat([self.frame, frame])
        return self.frame.groupby("shop", observed=True)["amount"].sum()

    def daily(self):
        return self.frame["amount"].resample("D").agg(["mean", "count"])


@item(*map(call.sell, [3, 19_999, 3, 7]))
class Stock:
    def __init__(self, key):
        self.table = pd.DataFrame({"count": np.full(20_000, 10 * key), "sold": False})

    def sell(self, article):
        self.table.loc[article, "count"] -= 1
        self.table.loc[article, "sold"] = True
        return self.table.query("sold")


@item(call(SALES, 1), call(SALES, 2))
def sample_rows(frame, seed):
    return frame.fillna({"amount": 0}).sample(3, random_state=seed)


@item(*[call.step()] * 4)
class Particles:
    def __init__(self, speed):
        self.state = np.zeros((3, 2))
        self.position, self.velocity = self.state[:, 0], self.state[:, 1]
        self.velocity += speed

    def step(self):
        self.position += self.velocity
        return self.state
