"""The autoscaler's metrics for Prometheus, by which a platform such as Kubernetes scales."""

from collections.abc import Callable, Iterator, Sequence

from prometheus_client import CollectorRegistry, start_http_server
from prometheus_client.core import GaugeMetricFamily, Metric

from zray.net.addresses import supported_host
from zray.protocol.autoscaling import TypeStatus


def families(types: Sequence[TypeStatus]) -> Iterator[Metric]:
    """Yield the gauges. Without an autoscaler there are none, so no platform scales to zero."""
    for state in ("wanted", "running", "starting") if types else ():
        name, text = f"zray_autoscaler_{state}_nodes", f"Nodes that are {state}"
        family = GaugeMetricFamily(name, text, labels=["NodeType"])
        for each in types:
            family.add_metric([each.name], getattr(each, state))
        yield family


class _Collector:
    def __init__(self, status: Callable[[], Sequence[TypeStatus]]) -> None:
        self._status = status

    def collect(self) -> Iterator[Metric]:
        return families(self._status())


def serve(host: str, port: int, status: Callable[[], Sequence[TypeStatus]]) -> int:
    """Serve these gauges over HTTP from a thread, and return the port."""
    registry = CollectorRegistry(auto_describe=False)
    registry.register(_Collector(status))
    server, _thread = start_http_server(port, supported_host(host), registry)
    return server.server_port
