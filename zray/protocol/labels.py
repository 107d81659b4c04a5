"""Label selectors: conditions on the labels of nodes."""

from collections.abc import Mapping

from msgspec import Struct

from zray.errors import OptionError

NODE_ID_LABEL = "ray.io/node-id"
"""The label that holds every node's id in hex. Programs written for Ray select nodes by it."""


class LabelCondition(Struct, frozen=True):
    """One condition on a node's label: ``=``, ``!=``, ``in``, ``!in``, ``exists``, ``!exists``."""

    key: str
    operator: str
    values: tuple[str, ...] = ()

    def matches(self, labels: Mapping[str, str]) -> bool:
        """Return whether these labels satisfy the condition. A missing label equals no value."""
        value = labels.get(self.key)
        match self.operator:
            case "=" | "in":
                return value in self.values
            case "!=" | "!in":
                return value not in self.values
            case "exists":
                return value is not None
            case _:
                return value is None


def parse_selector(selector: Mapping[str, str]) -> tuple[LabelCondition, ...]:
    """Parse a ``label_selector`` and return its conditions, sorted by key.

    Args:
        selector: maps each label to "value", "!value", "in(a, b)", "!in(a, b)", "exists()" or
            "!exists()".

    Raises:
        OptionError: a condition has none of these forms.
    """
    conditions = []
    for key, condition in sorted(selector.items()):
        negated = condition.startswith("!")
        text = condition.removeprefix("!").strip()
        name, bracket, inside = text.partition("(")
        if not key or not text or (bracket and not text.endswith(")")):
            message = (
                f"label {key!r} can't be {condition!r}: use value, !value, in(a, b) or exists()"
            )
            raise OptionError(message, option="label_selector")
        values = tuple(part.strip() for part in inside.removesuffix(")").split(","))
        if not bracket:
            conditions.append(LabelCondition(key, "!=" if negated else "=", (text,)))
        elif name == "in" and all(values):
            conditions.append(LabelCondition(key, "!in" if negated else "in", values))
        elif name == "exists" and values == ("",):
            conditions.append(LabelCondition(key, "!exists" if negated else "exists"))
        else:
            message = f"{condition!r} is not a label condition: use in(a, b) or exists()"
            raise OptionError(message, option="label_selector")
    return tuple(conditions)
