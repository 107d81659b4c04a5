"""Decides which process forks each worker: the zygote, or a template that has preloaded modules.

A template is a second-level zygote (template.py). A job has one for each set of modules and
environment variables, and a node may have one for all jobs. A request waits while its template
imports. A request that can do without the modules waits only briefly.

Workers that differ only in RANK_VARIABLES share a template, unless its imports use those variables.
Any other variable selects another template, because native code could read it unnoticed.
"""

import json
import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Literal, NamedTuple

from zray.protocol import knobs
from zray.protocol.ids import CODE_VARIABLE, JOB_VARIABLE, OWNER_VARIABLE
from zray.protocol.runtime_env import (
    ENVIRONMENT_VARIABLE,
    GPU_VARIABLE,
    HOOK,
    LOGGING,
    PRELOAD_OPTIONAL_VARIABLE,
    parts_of,
    preload_of,
    setup_timeout_s,
)

OPTIONAL_WAIT_S = 0.5
"""The time that a worker waits for modules that it may not need."""
TEMPLATES_MAX = knobs.rebuilds(4, tiny=1)
"""The limit on the idle templates of one job, because each holds the memory of its modules."""
_PER_WORKER = (CODE_VARIABLE, OWNER_VARIABLE, GPU_VARIABLE, PRELOAD_OPTIONAL_VARIABLE)
"""The variables that do not affect an import."""
RANK_VARIABLES = frozenset(
    {"RANK", "LOCAL_RANK", "NODE_RANK", "GROUP_RANK"}
    | {"WORLD_SIZE", "LOCAL_WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT"}
)
"""The variables that give a process its place in a torch.distributed group."""


class ForkRequest(NamedTuple):
    """A worker that the node has asked for."""

    process: bytes
    variables: dict[str, str]
    region: int
    outputs: tuple[int, int]
    exec_error: str = ""


@dataclass(eq=False, slots=True)
class Template:
    """The state of one template."""

    variables: dict[str, str]
    state: Literal["importing", "ready", "unusable"] = "importing"
    error: str = ""
    """The reason why an import has failed. An unusable template without one cannot fork safely."""
    waiting: list[tuple[ForkRequest, float]] = field(default_factory=list)
    """The requests that it has not received yet, each with the time at which it stops waiting."""
    forking: ForkRequest | None = None
    """The request that it is serving. It gets one at a time, so that a send never blocks."""
    used: set[str] = field(default_factory=set)
    """The rank variables that its imports have read or written."""

    def serves(self, variables: Mapping[str, str]) -> bool:
        """Return whether its imports would have the same result with these variables."""
        changed = {name for name, value in variables.items() if self.variables.get(name) != value}
        return self.variables.keys() <= variables.keys() and changed <= RANK_VARIABLES - self.used

    @property
    def job(self) -> str:
        """The job in hex, or "" for the node's template."""
        return self.variables.get(JOB_VARIABLE, "")


class Start(NamedTuple):
    """Start a template's process."""

    template: Template


class Stop(NamedTuple):
    """Kill a template's process."""

    template: Template


class Fork(NamedTuple):
    """Fork a worker from a template, or from the zygote if that is None."""

    request: ForkRequest
    template: Template | None = None
    imports: bool = False
    """Whether the worker imports the modules itself."""
    error: str = ""
    """The error that the worker's tasks and actors raise."""


class TemplateTable:
    """The templates of one zygote. It appends its decisions to ``commands``."""

    def __init__(self) -> None:
        self.commands: list[Start | Stop | Fork] = []
        self._templates: list[Template] = []
        """The least recently used first."""
        self._node_variables: dict[str, str] | None = None

    def prepare(self, variables: Mapping[str, str]) -> None:
        """Start a template before any worker needs it. Without a job, it is the node's."""
        if JOB_VARIABLE not in variables:
            self._node_variables = dict(variables)
        self._template_for(variables)

    def request(self, request: ForkRequest, now: float) -> None:
        template = self._template_for(request.variables)
        if template is None:
            self.commands.append(Fork(request))
            return
        until = math.inf if _is_needed(request) else now + OPTIONAL_WAIT_S
        template.waiting.append((request, until))
        self._serve(template)

    def ready(self, template: Template) -> None:
        """Handle the end of a template's imports, or of its last fork."""
        template.state, template.forking = "ready", None
        self._serve(template)

    def unusable(self, template: Template, error: str = "") -> None:
        """Handle a template whose import has failed, or that cannot fork safely."""
        template.state, template.error = "unusable", error
        self.commands.append(Stop(template))
        self._serve(template)

    def died(self, template: Template) -> ForkRequest | None:
        """Replace a template that had been ready; return the request that it may have forked."""
        self._remove(template)
        self._reassign(template)
        return template.forking

    def uses_variable(self, template: Template, name: str) -> None:
        """Handle an import that uses a rank variable. Other values need their own templates."""
        template.used.add(name)
        self._reassign(template)

    def _reassign(self, template: Template) -> None:
        """Move each waiting request to the template that serves it now."""
        for request, until in list(template.waiting):
            successor = self._template_for(request.variables)
            assert successor is not None
            if successor is not template:
                template.waiting.remove((request, until))
                successor.waiting.append((request, until))
                self._serve(successor)

    def release_one(self, template: Template) -> bool:
        """Fork one waiting worker from the zygote; return whether there was one."""
        if template.waiting:
            request, _until = template.waiting.pop(0)
            self.commands.append(Fork(request, imports=_is_needed(request)))
            return True
        return False

    def job_ended(self, job: str) -> None:
        """Stop a job's templates. The waiting workers start without them, only to be ended."""
        for template in [each for each in self._templates if each.job == job]:
            while self.release_one(template):
                pass
            self._remove(template)

    def tick(self, now: float) -> float | None:
        """Start the workers that have waited long enough; return the seconds until the next."""
        due = math.inf
        for template in self._templates:
            if template.state == "importing":
                waiting = template.waiting
                self.commands += [Fork(request) for request, until in waiting if until <= now]
                waiting[:] = [(request, until) for request, until in waiting if until > now]
                due = min([due, *(until for _request, until in waiting)])
        return None if due == math.inf else due - now

    def _serve(self, template: Template) -> None:
        if template.state == "unusable":
            waiting, template.waiting = template.waiting, []
            for request, _until in waiting:
                self.commands.append(Fork(request, None, _is_needed(request), template.error))
        elif template.state == "ready" and template.forking is None and template.waiting:
            template.forking, _until = template.waiting.pop(0)
            self.commands.append(Fork(template.forking, template))

    def node_modules(self, variables: Mapping[str, str]) -> list[str]:
        """Return the modules of the node's template, if it is for workers with these variables."""
        own = self._node_variables
        return preload_of(own) if own is not None and _is_covered(variables, own) else []

    def _template_for(self, variables: Mapping[str, str]) -> Template | None:
        """Return the template for workers with these variables, and start it if it is new."""
        if self._node_variables is not None and _is_covered(variables, self._node_variables):
            key = self._node_variables
        elif preload_of(variables):
            key = _import_variables(variables)
        else:
            return None
        template = next((each for each in self._templates if each.serves(key)), None)
        if template is None:
            # The same imports will use the same variables, so no other rank waits to find that out.
            alike = (
                each for each in self._templates if sharing_key(each.variables) == sharing_key(key)
            )
            template = Template(key, used={name for each in alike for name in each.used})
            self._evict(template.job)
            self.commands.append(Start(template))
        else:
            self._templates.remove(template)
        self._templates.append(template)
        return template

    def _evict(self, job: str) -> None:
        own = (each for each in self._templates if each.job == job)
        idle = [each for each in own if not each.waiting and each.forking is None]
        for template in idle[: max(0, len(idle) + 1 - TEMPLATES_MAX)]:
            knobs.reached("TEMPLATES_MAX")
            self._remove(template)

    def _remove(self, template: Template) -> None:
        self._templates.remove(template)
        self.commands.append(Stop(template))


def sharing_key(variables: Mapping[str, str]) -> str:
    """Return a text that is equal for workers that may share a template."""
    shared = _import_variables(variables)
    return json.dumps({name: shared[name] for name in sorted(shared.keys() - RANK_VARIABLES)})


def _is_needed(request: ForkRequest) -> bool:
    variables = request.variables
    return PRELOAD_OPTIONAL_VARIABLE not in variables and bool(preload_of(variables))


def _import_variables(variables: Mapping[str, str]) -> dict[str, str]:
    """Return the variables of a worker that can affect an import."""
    parts: dict[str, Any] = parts_of(variables)
    parts = {name: value for name, value in parts.items() if name not in (HOOK, LOGGING)}
    shared = {name: value for name, value in variables.items() if name not in _PER_WORKER}
    return shared | {ENVIRONMENT_VARIABLE: json.dumps(parts, sort_keys=True)}


def _is_covered(variables: Mapping[str, str], node_variables: Mapping[str, str]) -> bool:
    """Return whether the node's template can fork a worker with these variables."""
    return (
        variables.keys() <= {JOB_VARIABLE, ENVIRONMENT_VARIABLE, *_PER_WORKER}
        and not setup_timeout_s(variables)  # It has no packages of its own.
        and set(preload_of(variables)) <= set(preload_of(node_variables))
    )
