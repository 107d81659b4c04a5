"""LoggingConfig: one log format and level for all processes of a job.

zray leaves the root logger alone unless the program passes a LoggingConfig to init().
"""

import json
import logging
from dataclasses import asdict, dataclass, field
from typing import Any

from zray.client import global_state
from zray.context import get_runtime_context
from zray.errors import OptionError

_STANDARD_ATTRS = frozenset(vars(logging.makeLogRecord({}))) | {"message", "asctime"}
_JSON_ATTRS = ("asctime", "levelname", "message", "filename", "lineno", "exc_text")


@dataclass
class LoggingConfig:
    """The logging setup of a job, as in ``zray.init(logging_config=LoggingConfig("JSON"))``.

    It configures the root logger of the driver and its workers. Each record names the task or actor
    that logged it.

    Args:
        encoding: "TEXT", or "JSON" for one JSON object per line.
        log_level: the lowest level to log.
        additional_log_standard_attrs: further attributes of logging.LogRecord to include, such as
            "name".
    """

    encoding: str = "TEXT"
    log_level: str | int = "INFO"
    additional_log_standard_attrs: list[str] = field(default_factory=list)

    def __post_init__(self) -> None:
        if self.encoding not in ("TEXT", "JSON"):
            raise _option_error(f'encoding={self.encoding!r}: it must be "TEXT" or "JSON"')
        for name in self.additional_log_standard_attrs:
            if name not in _STANDARD_ATTRS:
                raise _option_error(f"additional_log_standard_attrs: a LogRecord has no {name!r}")

    def apply(self) -> dict[str, Any]:
        """Configure logging in this process, and return the dict for apply_here() in workers."""
        apply_here(asdict(self))
        return asdict(self)


def _option_error(text: str) -> OptionError:
    return OptionError(f"LoggingConfig: {text}", option="logging_config")


def apply_here(config: dict[str, Any]) -> None:
    """Configure logging in this process from the fields of a LoggingConfig."""
    root = logging.getLogger()
    for handler in root.handlers[:]:
        if isinstance(handler, _Handler):
            root.removeHandler(handler)
    handler = _Handler()
    handler.setFormatter(_Formatter(config["encoding"], config["additional_log_standard_attrs"]))
    root.addHandler(handler)
    root.setLevel(config["log_level"])
    logging.getLogger("zray").setLevel(config["log_level"])


class _Handler(logging.StreamHandler[Any]):
    """A distinct class, so that the next init() can find and replace the handler."""


class _Formatter(logging.Formatter):
    def __init__(self, encoding: str, names: list[str]) -> None:
        super().__init__()
        self._is_json = encoding == "JSON"
        self._names = names

    def format(self, record: logging.LogRecord) -> str:
        record.message = record.getMessage()
        record.asctime = self.formatTime(record)
        if record.exc_info and not record.exc_text:
            record.exc_text = self.formatException(record.exc_info)
        fields = {name: getattr(record, name, None) for name in self._names}
        fields |= _context()
        # Add the program's own fields, as in log.info("...", extra={"user": 7}).
        fields |= {
            name: value for name, value in vars(record).items() if name not in _STANDARD_ATTRS
        }
        fields["timestamp_ns"] = int(record.created * 1e9)
        if self._is_json:
            always = {name: getattr(record, name) for name in _JSON_ATTRS if getattr(record, name)}
            return json.dumps({**always, **fields}, default=str)
        line = f"{record.asctime}\t{record.levelname} {record.filename}:{record.lineno} --"
        pairs = " ".join(f"{name}={value}" for name, value in fields.items())
        exception_text = f"\n{record.exc_text}" if record.exc_text else ""
        return f"{line} {record.message} {pairs}{exception_text}"


def _context() -> dict[str, str]:
    """Return the ids and names of the current job, process, task and actor."""
    if global_state.runtime_if_ready() is None:
        return {}
    context = get_runtime_context()
    fields = {
        "job_id": context.get_job_id(),
        "worker_id": context.get_worker_id(),
        "node_id": context.get_node_id(),
        "actor_id": context.get_actor_id(),
        "actor_name": context.get_actor_name(),
        "task_id": context.get_task_id(),
        "task_name": context.get_task_name(),
    }
    return {name: value for name, value in fields.items() if value}
