"""Mutants of the argument record, its placement, the dependency resolver and the lease policy."""

from tests.mutants.fault import Fault

_RECORD = "tests/zray/protocol/test_arguments.py"
_RELEASE = "tests/whitebox/cluster/test_release_0_1.py"
_ENCODER = "tests/zray/client/test_arguments.py"
_SLAB = "tests/zray/client/test_slab.py"
_MAPS = "tests/zray/client/test_maps.py"
_RESOLVER = "tests/zray/session/test_dependency_resolver.py"
_LEASES = "tests/zray/session/test_worker_leases.py"

SUBMISSION = (
    Fault(
        "record: a name alone is dropped",
        "zray/protocol/arguments.py",
        "not (entries or nested or name or deadline)",
        "not (entries or nested or deadline)",
        _RECORD,
    ),
    Fault(
        "record: nested references are no dependencies",
        "zray/protocol/arguments.py",
        "(*record.stored(), *record.nested)",
        "(*record.stored(),)",
        _RECORD,
    ),
    Fault(
        "record: the lineage omits nested references",
        "zray/protocol/arguments.py",
        "    object_ids += record.nested\n",
        "",
        _RECORD,
    ),
    Fault(
        "legacy record: the lineage names a parcel for a reference",
        "zray/compat/legacy_arguments.py",
        "entries[position] = (part[-1],",
        "entries[position] = (object_id,",
        _RELEASE,
    ),
    Fault(
        "legacy record: a negative position is an argument",
        "zray/compat/legacy_arguments.py",
        " and position < 0:",
        " and False:",
        _RELEASE,
    ),
    Fault(
        "legacy record: spliced references are missing from the lineage",
        "zray/compat/legacy_arguments.py",
        "values[-1] in (1, 2):",
        "values[-1] == 1:",
        _RELEASE,
    ),
    Fault(
        "encoder: a repeated array arrives as two",
        "zray/client/arguments.py",
        "len(set(map(id, by_position.values()))) == len(by_position)",
        "len(by_position)",
        _ENCODER,
    ),
    Fault(
        "encoder: a deferred call shares the caller's buffers",
        "zray/client/arguments.py",
        "        self.encoded = self.encoded.with_copied_buffers()\n",
        "",
        _ENCODER,
    ),
    Fault(
        "encoder: the fast path writes other bytes",
        "zray/client/arguments.py",
        "_dumps([args, kwargs] if kwargs else args, 5)",
        "_dumps([args, kwargs], 5)",
        _ENCODER,
    ),
    Fault(
        "slab: parts are not aligned",
        "zray/client/slab.py",
        " + -nbytes % blob.ALIGNMENT_BYTES",
        "",
        _SLAB,
    ),
    Fault(
        "slab: a full slab stays pinned",
        "zray/client/slab.py",
        "        self._unpin()\n",
        "",
        _SLAB,
    ),
    Fault(
        "slab: a slab with pending calls is closed",
        "zray/client/slab.py",
        "self._holder = weak_holder()",
        "del weak_holder",
        _SLAB,
    ),
    Fault(
        "map: a tuple with a mutable part counts as immutable",
        "zray/client/maps.py",
        "if not _are_immutable([member for item in items if type(item) is tuple for member in"
        " item]):",
        "if False:",
        _MAPS,
    ),
    Fault(
        "map: a changed buffer keeps its stored copy",
        "zray/client/maps.py",
        "self._add_call(pending, may_change=True)",
        "self._add_call(pending, may_change=False)",
        _MAPS,
    ),
    Fault(
        "map: a result is not encoded before the next call",
        "actors/tasks/cancellation.py",
        "append(value if type(value) in PLAIN else encode(value))",
        "append(value)",
        "tests/actors/tasks/test_cancellation.py",
    ),
    Fault(
        "map: a computed sequence is read before it is encoded",
        "zray/client/task_client.py",
        "if type(items) in (list, tuple, range):",
        "if hasattr(items, '__len__'):",
        "tests/cluster/test_map_sequences.py",
    ),
    Fault(
        "resolver: a value that the node has is copied for each task",
        "zray/session/dependency_resolver.py",
        "at_node = not actor and references.is_at_node(key)",
        "at_node = False",
        "tests/whitebox/cluster/test_mid_sized_values.py::"
        "test_a_value_that_other_processes_reference_is_not_copied_per_task",
    ),
    Fault(
        "resolver: an actor's first copy is counted",
        "zray/session/dependency_resolver.py",
        "        if actor in readers:\n",
        "        if True:\n",
        _RESOLVER,
    ),
    Fault(
        "resolver: a map leaves before its last reference",
        "zray/session/dependency_resolver.py",
        "if all(packed) and not batch.sent:",
        "if any(packed) and not batch.sent:",
        _RESOLVER,
    ),
    Fault(
        "resolver: a late reference is awaited again",
        "zray/session/dependency_resolver.py",
        "            self._late.update(task.ref_args)\n",
        "",
        _RESOLVER,
    ),
    Fault(
        "resolver: an interrupted task is submitted twice",
        "zray/session/dependency_resolver.py",
        "atomically(add, partial(resolver.tasks.pop, number))",
        "add()\n            resolver.tasks.pop(number)",
        _RESOLVER,
    ),
    Fault(
        "resolver: an interrupted batch leaves its tail ready",
        "zray/session/ready_tasks.py",
        "run_all(map(self.pop, range(first, first + count), repeat(None)))",
        "[self.pop(each, None) for each in range(first, first + count)]",
        _RESOLVER,
    ),
    Fault(
        "lease: the longest queue gets the task",
        "zray/session/worker_leases.py",
        "lease = min(queued,",
        "lease = max(queued,",
        _LEASES,
    ),
    Fault(
        "lease: a worker's queue has no bound",
        "zray/session/worker_leases.py",
        "if lease is None or queued[lease] > bound_us:",
        "if lease is None:",
        _LEASES,
    ),
    Fault(
        "lease: admission ignores the pending time",
        "zray/session/worker_leases.py",
        "            or pending * task_class.estimate_us > cpus * self.backlog_us\n",
        "",
        _LEASES,
    ),
    Fault(
        "lease: refusals cause no backoff",
        "zray/session/worker_leases.py",
        "min(2 * self._backoff, _BACKOFF_MAX)",
        "_BACKOFF_MIN",
        _LEASES,
    ),
    Fault(
        "lease: an early revocation is forgotten",
        "zray/session/worker_leases.py",
        "self._revoked_early.add(worker)",
        "pass",
        _LEASES,
    ),
    Fault(
        "lease: a stalled worker gets more tasks",
        "zray/session/worker_leases.py",
        "                lease.is_stalled = True\n",
        "                pass\n",
        _LEASES,
    ),
    Fault(
        "lease: a repeated grant revives a returned lease",
        "zray/session/worker_leases.py",
        "then=(released, declined)",
        "then=(released,)",
        _LEASES,
    ),
    Fault(
        "lease: the repair after an interrupt forgets waiting batches",
        "zray/session/worker_leases.py",
        "                    self._release(lease)\n        self._submit_waiting()\n",
        "                    self._release(lease)\n        self.waiting.clear()\n",
        _LEASES,
    ),
    Fault(
        "lease: a cancelled task is requeued",
        "zray/session/task_submitter.py",
        "        if batch.done.find(1, low, high) >= 0:",
        "        if False:",
        _LEASES,
    ),
    Fault(
        "store: the mapped extents of a disconnected client are reused",
        "brokers/handlers/process_death.py",
        "node.store.retain_mapped(process_id)",
        "pass",
        "tests/whitebox/cluster/test_held_arrays.py",
    ),
)
