"""joblib's calls as tasks: register(), then parallel_config(backend="zray").

What    register() and register_ray(), Ray's name for it. Each batch that joblib makes is a task, on
        any node. joblib_batch.py has the rules for arrays.
Never   decides how many calls make a batch: joblib learns that from how long they take.
"""

from __future__ import annotations

from concurrent.futures import Future
from functools import partial
from typing import Any

try:
    import joblib
except ModuleNotFoundError as missing:
    raise ModuleNotFoundError(
        "zray.util.joblib needs joblib: pip install joblib", name=missing.name
    ) from missing
from joblib._parallel_backends import AutoBatchingMixin, SequentialBackend, ThreadingBackend
from joblib.externals.loky.process_executor import TerminatedWorkerError
from joblib.parallel import ParallelBackendBase

from zray import errors
from zray.options.table import TaskOptions
from zray.util.executor import Executor, places_for
from zray.util.joblib_batch import Packer, run_batch

_Backend: Any = ParallelBackendBase
_Threads: Any = ThreadingBackend
_Terminated: Any = TerminatedWorkerError
"""What joblib has without types."""

_OF_OTHER_BACKENDS = frozenset(
    (
        *("max_nbytes", "temp_folder", "mmap_mode", "prefer", "require", "verbose", "context"),
        *("idle_worker_timeout", "maxtasksperchild"),
    )
)
"""Options that tune joblib's own process pools. Parallel passes most of them to every backend."""
_INITIALIZER_VARIABLE = "ZRAY_JOBLIB_INITIALIZER"
"""Workers differ by their variables, so other tasks never see an initializer's effects."""


class _WorkerTerminatedError(errors.WorkerCrashedError, _Terminated):  # type: ignore[misc]
    """The worker of a batch died. Handlers for loky's error catch it too."""


class _OwnThreads(_Threads):  # type: ignore[misc]
    """Calls inside of a task run in its own process, on the CPUs that it holds."""

    cpus = 1

    def effective_n_jobs(self, n_jobs: int) -> int:
        """Return how many threads there are at most."""
        return min(int(super().effective_n_jobs(n_jobs)), self.cpus)


class ZrayBackend(AutoBatchingMixin, _Backend):  # type: ignore[misc]
    """What joblib asks of who runs its batches.

    Args:
        nesting_level: how many calls of joblib are around this one.
        inner_max_num_threads: of BLAS and OpenMP in a task; None: as many as it holds CPUs.
        ray_remote_args: as in Ray, the same as task_options.
        task_options: such as num_cpus=4 or resources={"large": 1}; also initializer and initargs.
    """

    supports_retrieve_callback = True
    supports_inner_max_num_threads = True
    default_n_jobs = -1

    def __init__(
        self,
        nesting_level: int | None = None,
        inner_max_num_threads: int | None = None,
        ray_remote_args: dict[str, Any] | None = None,
        **task_options: Any,
    ) -> None:
        super().__init__(nesting_level=nesting_level, inner_max_num_threads=inner_max_num_threads)
        self._options = {**(ray_remote_args or {}), **task_options}
        self._executor: Executor | None = None
        self._of_parallel: dict[str, Any] = {}
        self._initializer: tuple[Any, ...] | None = None
        self._packer = Packer()

    def _task_options(self) -> dict[str, Any]:
        given = self._options | self._of_parallel
        others = _OF_OTHER_BACKENDS | {"initializer", "initargs"}
        return {name: value for name, value in given.items() if name not in others}

    def effective_n_jobs(self, n_jobs: int | None) -> int:
        """Return how many batches can run at once; -1 is as many as the cluster has room for."""
        if n_jobs == 0:
            raise ValueError("n_jobs == 0 in Parallel has no meaning")
        if n_jobs is not None and n_jobs > 0:
            return n_jobs
        places = places_for(TaskOptions.parse(self._task_options()).resource_request())
        return places if n_jobs is None else max(1, places + 1 + n_jobs)

    def configure(self, n_jobs: int = 1, parallel: Any = None, **of_parallel: Any) -> int:
        """Get ready for a call of Parallel, whose keyword arguments are options too."""
        self.parallel, self._of_parallel = parallel, of_parallel
        n_jobs = self.effective_n_jobs(n_jobs)
        variables: dict[str, str] = {}
        if self.inner_max_num_threads is not None:  # joblib sets it when we are made already.
            variables = dict.fromkeys(self.MAX_NUM_THREADS_VARS, str(self.inner_max_num_threads))
        given, self._initializer = self._options | of_parallel, None
        if given.get("initializer") is not None:
            function = partial(given["initializer"], *given.get("initargs", ()))
            self._initializer = self._packer.pack(function)
            variables[_INITIALIZER_VARIABLE] = self._initializer[0].digest()
        options = self._task_options()
        if variables:
            around = dict(options.get("runtime_env") or {})
            options["runtime_env"] = around | {"env_vars": variables | around.get("env_vars", {})}
        self._executor = Executor(n_jobs, **options)
        return n_jobs

    def submit(self, func: Any, callback: Any = None) -> Any:
        """Make a batch a task; returns its future."""
        assert self._executor is not None
        try:
            packed = self._packer.pack(func)
        except errors.ZrayError as error:  # joblib also submits from callbacks, which can't raise.
            future: Future[Any] = Future()
            future.set_exception(error)
        else:
            future = self._executor.submit(run_batch, self._initializer, *packed)
        if callback is not None:
            future.add_done_callback(callback)
        return future

    def retrieve_result_callback(self, out: Any) -> Any:
        """Return the results of a batch, or raise its error."""
        error = out.exception()
        if isinstance(error, errors.WorkerCrashedError):
            raise _WorkerTerminatedError(
                str(error), pid=error.pid, exit_code=error.exit_code, attempts=error.attempts
            )
        return out.result()

    def abort_everything(self, ensure_ready: bool = True) -> None:
        """Stop what runs: a call has raised, or nobody wants the results."""
        assert self._executor is not None
        self._executor.abort()
        if ensure_ready:
            self.configure(self.parallel.n_jobs, self.parallel, **self._of_parallel)

    def stop_call(self) -> None:
        """Forget the copies of large arguments: before the next call these may be changed."""
        self._packer = Packer()

    def terminate(self) -> None:
        """Forget what a call of Parallel has left."""
        if self._executor is not None:
            self._executor.shutdown(wait=False)
            self._executor = None
        self._packer = Packer()
        self.reset_batch_stats()

    def get_nested_backend(self) -> tuple[Any, int | None]:
        """Return what runs the calls of joblib inside of a task."""
        level = (self.nesting_level or 0) + 1
        given = self._task_options().get("num_cpus", 1)
        cpus = 1 if given == "auto" else int(given)
        if cpus <= 1 or level > 1:
            return SequentialBackend(nesting_level=level), None
        threads = _OwnThreads(nesting_level=level)
        threads.cpus = cpus
        return threads, None


def register() -> None:
    """Make "zray" a backend of joblib's, for parallel_config(backend="zray")."""
    joblib.register_parallel_backend("zray", ZrayBackend)


def register_ray() -> None:
    """Do as register(), also under Ray's name, "ray"."""
    register()
    joblib.register_parallel_backend("ray", ZrayBackend)
