"""Faults that take a repeat for another call, or an equal value for a different one."""

from tests.mutants.fault import Fault

_CALLS = "tests/cluster/test_same_call.py -k "
_HASH = "tests/zray/serialization/test_content_hash.py -k "

FINGERPRINTS = (
    Fault(
        "fingerprints: a passed result may differ",
        "actors/recovery/passed_refs.py",
        "if expected.checksum != self._value(key):",
        "if False:",
        _CALLS + "reads_after",
    ),
    Fault(
        "fingerprints: the inputs of a task are ignored",
        "actors/origins.py",
        "pending += origin.inputs",
        "pass",
        _CALLS + "derived_value",
    ),
    Fault(
        "fingerprints: an await is no read",
        "zray/refs.py",
        "if self.client.hooks.on_read is not None:",
        "if False:",
        _CALLS + "an_await",
    ),
    Fault(
        "fingerprints: a cycle unfolds",
        "zray/serialization/content_hash.py",
        "if self._repeats > self._search_at:",
        "if False:",
        _HASH + "noticed",
    ),
    Fault(
        "fingerprints: a repeat changes its kind of checksum",
        "actors/recovery/output_checksums.py",
        "if recorded is None else",
        "if True else",
        "tests/multinode/test_checksums_0_4.py",
    ),
    Fault(
        "fingerprints: a call's arguments are hashed before they are pickled",
        "actors/recovery/idempotent_calls.py",
        "(self._runtime.actors.encode(route, args, kwargs),), {}",
        "args, kwargs",
        "tests/cluster/test_retried_calls.py -k takes_nothing",
    ),
    Fault(
        "fingerprints: an item is hashed before it is pickled",
        "actors/recovery/attempt_log.py",
        "else snapshot_of(item)",
        "else item",
        "tests/cluster/test_retried_calls.py -k takes_nothing",
    ),
    Fault(
        "fingerprints: any long value has the fingerprint of the last one",
        "actors/recovery/idempotent_calls.py",
        "if not digest or digest != last_digest:",
        "if not digest or not last_digest:",
        "tests/cluster/test_retried_calls.py -k present_content",
    ),
    Fault(
        "fingerprints: only the first of several configurations counts",
        "zray/serialization/content_hash.py",
        "elif len({*parts}) == 1:",
        "elif parts:",
        _HASH + "fast_paths",
    ),
)
