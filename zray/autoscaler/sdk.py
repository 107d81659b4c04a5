"""request_resources(), which sets a floor for the autoscaler."""

from collections import Counter
from collections.abc import Mapping, Sequence

from zray import errors
from zray.protocol.autoscaling import FLOOR_KEY, NAMESPACE, Demand, Shape
from zray.protocol.labels import parse_selector
from zray.protocol.packing import packb
from zray.protocol.units import CPU, RESOURCE_UNITS, RESOURCE_UNITS_MAX


def request_resources(
    num_cpus: int | None = None,
    bundles: Sequence[Mapping[str, float]] | None = None,
    bundle_label_selectors: Sequence[Mapping[str, str]] | None = None,
) -> None:
    """Have the autoscaler keep the cluster large enough for these resources, used or not.

    The request reserves nothing, and the call does not wait for nodes. As in Ray, a cluster has one
    request, which lasts until the next call replaces it. A call without arguments withdraws it.

    Args:
        num_cpus: a number of CPUs, which may be on any nodes.
        bundles: further amounts such as {"GPU": 1, "CPU": 4}, each of which must fit on one node.
        bundle_label_selectors: one label selector per bundle, which its node must match.

    Raises:
        OptionError: an argument is invalid.
    """
    from zray.options.validators import WrongValueError, integer_from
    from zray.util import kv
    from zray.util.placement_group import _parse_bundles

    shapes: Counter[Shape] = Counter()
    try:
        cpus = integer_from(0)("num_cpus", 0 if num_cpus is None else num_cpus)
    except WrongValueError as error:
        raise errors.OptionError(f"num_cpus={num_cpus!r}: {error}", option="num_cpus") from None
    shapes[Shape.of({CPU: RESOURCE_UNITS})] = min(cpus, RESOURCE_UNITS_MAX)
    if bundles or bundle_label_selectors:
        for units, selector in _parse_bundles(bundles or (), bundle_label_selectors):
            shapes[Shape.of(units, parse_selector(selector))] += 1
    floor = [Demand((shape,), count) for shape, count in shapes.items() if count]
    kv.put(FLOOR_KEY, packb(floor), namespace=NAMESPACE)
