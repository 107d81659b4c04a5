"""Resumes the start of a worker or template that had to exec() a new interpreter."""

import gc
import json
import os
import sys
from typing import NoReturn

from ..runtime_env.activation import ExecRequest, activate_packages
from . import template
from .bootstrap import WorkerStart, exit_after, import_everything, prepare, run_worker


def resume(descriptor: int) -> NoReturn:
    """Continue with the arguments that activate() has written to the file `descriptor`."""
    with open(descriptor, encoding="utf-8") as file:
        request = ExecRequest(**json.load(file))
    start = WorkerStart(**request.start)
    if request.needs_packages:
        start = start._replace(setup_error=activate_packages(request))
    for inherited in request.descriptors:
        os.set_inheritable(inherited, False)  # A task's subprocesses must not inherit it.
    started_with = {os.path.abspath(each) for each in os.getenv("PYTHONPATH", "").split(os.pathsep)}
    for name, (temporary, value) in request.restore.items():
        if os.environ.get(name) != temporary:
            continue  # The command of py_executable has set it.
        if value is None:
            os.environ.pop(name, None)
        else:
            os.environ[name] = value
    not_own = started_with.union(request.node_path or sys.path)
    package_path = [entry for entry in sys.path if request.has_interpreter or entry not in not_own]
    import_everything()
    gc.collect()
    gc.freeze()
    prepare()
    run = run_worker if start.template_fd < 0 else template.serve
    exit_after(lambda: run(start, package_path=package_path))
