"""A joblib backend: call register(), and then use ``parallel_config(backend="zray")``.

Each batch of calls runs as one task. joblib chooses the batch size from the calls' durations.
joblib_batch.py explains how arrays are passed.
"""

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
"""Untyped classes of joblib."""

_IGNORED_OPTIONS = frozenset(
    (
        *("max_nbytes", "temp_folder", "mmap_mode", "prefer", "require", "verbose", "context"),
        *("idle_worker_timeout", "maxtasksperchild"),
    )
)
"""Options that tune joblib's own process pools. Parallel passes most of them to every backend."""
_INITIALIZER_VARIABLE = "ZRAY_JOBLIB_INITIALIZER"
"""Workers are keyed by their environment, so other tasks never see an initializer's effects."""


class _WorkerTerminatedError(errors.WorkerCrashedError, _Terminated):  # type: ignore[misc]
    """The worker of a batch died. Handlers for loky's error catch it too."""


class _NestedThreads(_Threads):  # type: ignore[misc]
    """Runs nested joblib calls in threads, limited to the CPUs of the task."""

    cpus = 1

    def effective_n_jobs(self, n_jobs: int) -> int:
        return min(int(super().effective_n_jobs(n_jobs)), self.cpus)


class ZrayBackend(AutoBatchingMixin, _Backend):  # type: ignore[misc]
    """A joblib backend that runs batches as zray tasks.

    Args:
        nesting_level: the number of enclosing joblib calls.
        inner_max_num_threads: the thread limit of BLAS and OpenMP in a task. The default is the
            task's number of CPUs.
        ray_remote_args: task options, under the name that Ray uses.
        task_options: task options, such as num_cpus=4 or resources={"large": 1}. initializer and
            initargs are accepted too.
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
        self._parallel_options: dict[str, Any] = {}
        self._initializer: tuple[Any, ...] | None = None
        self._packer = Packer()

    def _task_options(self) -> dict[str, Any]:
        options = self._options | self._parallel_options
        ignored = _IGNORED_OPTIONS | {"initializer", "initargs"}
        return {name: value for name, value in options.items() if name not in ignored}

    def effective_n_jobs(self, n_jobs: int | None) -> int:
        """Return the number of concurrent batches. -1 means the capacity of the cluster."""
        if n_jobs == 0:
            raise ValueError("n_jobs == 0 in Parallel has no meaning")
        if n_jobs is not None and n_jobs > 0:
            return n_jobs
        slots = places_for(TaskOptions.parse(self._task_options()).resource_request())
        return slots if n_jobs is None else max(1, slots + 1 + n_jobs)

    def configure(self, n_jobs: int = 1, parallel: Any = None, **of_parallel: Any) -> int:
        """Prepare for a call of Parallel, whose keyword arguments are also task options."""
        self.parallel, self._parallel_options = parallel, of_parallel
        n_jobs = self.effective_n_jobs(n_jobs)
        variables: dict[str, str] = {}
        if self.inner_max_num_threads is not None:  # joblib may set it after __init__.
            variables = dict.fromkeys(self.MAX_NUM_THREADS_VARS, str(self.inner_max_num_threads))
        merged, self._initializer = self._options | of_parallel, None
        if merged.get("initializer") is not None:
            function = partial(merged["initializer"], *merged.get("initargs", ()))
            self._initializer = self._packer.pack(function)
            variables[_INITIALIZER_VARIABLE] = self._initializer[0].digest()
        options = self._task_options()
        if variables:
            runtime_env = dict(options.get("runtime_env") or {})
            options["runtime_env"] = runtime_env | {
                "env_vars": variables | runtime_env.get("env_vars", {})
            }
        self._executor = Executor(n_jobs, **options)
        return n_jobs

    def submit(self, func: Any, callback: Any = None) -> Any:
        """Submit a batch as a task, and return its future."""
        assert self._executor is not None
        try:
            packed = self._packer.pack(func)
        except errors.ZrayError as error:  # joblib also submits from callbacks, which cannot raise.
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
        """Cancel all batches, because a call has raised or the results are no longer needed."""
        assert self._executor is not None
        self._executor.abort()
        if ensure_ready:
            self.configure(self.parallel.n_jobs, self.parallel, **self._parallel_options)

    def stop_call(self) -> None:
        """Drop the stored copies of large arguments, which may change before the next call."""
        self._packer = Packer()

    def terminate(self) -> None:
        """Release the resources of a Parallel call."""
        if self._executor is not None:
            self._executor.shutdown(wait=False)
            self._executor = None
        self._packer = Packer()
        self.reset_batch_stats()

    def get_nested_backend(self) -> tuple[Any, int | None]:
        """Return the backend for joblib calls inside a task."""
        level = (self.nesting_level or 0) + 1
        num_cpus = self._task_options().get("num_cpus", 1)
        cpus = 1 if num_cpus == "auto" else int(num_cpus)
        if cpus <= 1 or level > 1:
            return SequentialBackend(nesting_level=level), None
        threads = _NestedThreads(nesting_level=level)
        threads.cpus = cpus
        return threads, None


def register() -> None:
    """Register the joblib backend "zray", for use with ``parallel_config(backend="zray")``."""
    joblib.register_parallel_backend("zray", ZrayBackend)


def register_ray() -> None:
    """Register the backend under both "zray" and Ray's name, "ray"."""
    register()
    joblib.register_parallel_backend("ray", ZrayBackend)
