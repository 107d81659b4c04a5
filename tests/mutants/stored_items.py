"""Mutants of stored collections, request ids and the deletion of their rows."""

from tests.mutants.fault import Fault

_ITEMS, _DELETIONS = "actors/keyed/items.py", "actors/keyed/deletions.py"
_COLLECTIONS = "zray/stored_collections.py"
_API = "tests/property/test_collection_api.py"
_MODEL = "tests/whitebox/multinode/test_collections_model.py"
_FAULTS = f"{_MODEL} -k faults_of_their_shard"

STORED_ITEMS = (
    Fault(
        "stored items: 1 and 1.0 are different keys",
        _COLLECTIONS,
        "_plain(int(key)) if key.is_integer() else float(key)",
        "float(key)",
        _API,
    ),
    Fault(
        "stored items: a deleted cell shows its row until the commit",
        _COLLECTIONS,
        "rows is None or cell in self._deleted",
        "rows is None",
        _FAULTS,
    ),
    Fault(
        "stored items: a shorter list leaves rows behind",
        _COLLECTIONS,
        "for cell in freed:",
        "for cell in freed[1:]:",
        _FAULTS,
    ),
    Fault(
        "stored items: a change inside a loaded item is not written",
        _ITEMS,
        "collection._loaded.get(cell) != data",
        "cell not in collection._loaded",
        _FAULTS,
    ),
    Fault(
        "stored items: an item stops sharing an object with the state",
        _ITEMS,
        "first is not item or part in (state or ())",
        "first is not item",
        _FAULTS,
    ),
    Fault(
        "stored items: an array stops sharing its memory with the state",
        _ITEMS,
        "len(members) > 1 or max(group) >= len(owners)",
        "len(members) > 1",
        "tests/cluster/test_stored_collections.py -k share_memory",
    ),
    Fault(
        "stored items: a tensor stops sharing its memory with the state",
        _ITEMS,
        "if held.parts and state is None:",
        "if held.has_holder and state is None:",
        "tests/cluster/test_stored_collections.py -k detached",
    ),
    Fault(
        "stored items: a library's object that hashes by value is copied",
        "actors/recovery/value_types.py",
        "is_users_class(kind) or _has_attributes(kind))",
        "is_users_class(kind))",
        "tests/cluster/test_stored_collections.py -k of_libraries",
    ),
    Fault(
        "stored items: a request id ignores a nested reference",
        "actors/fingerprints.py",
        "        return handle.id\n    return handle._route",
        "        return None\n    return handle._route",
        "tests/cluster/test_request_ids.py -k another_reference",
    ),
    Fault(
        "stored items: a read-only method sees later commits",
        "actors/keyed/item_reader.py",
        "return log.read(number, name, data)",
        "return data",
        _FAULTS,
    ),
    Fault(
        "stored items: an item that a thread holds leaves the cache",
        _ITEMS,
        "if is_held and cell not in collection._cache:",
        "if False:",
        "tests/cluster/test_stored_collections.py -k outside_the_state",
    ),
    Fault(
        "stored items: a shutdown hook decides which collections are deleted",
        _ITEMS,
        "self.ids - self._next_ids",
        "self.ids - {each._id for each in self.collections}",
        "tests/cluster/test_stored_collections.py -k shutdown_hook",
    ),
    Fault(
        "stored items: only a large write pays for deletions",
        _DELETIONS,
        "self._written_rows += written_rows",
        "self._written_rows = written_rows",
        "tests/whitebox/test_backlog.py -k keep_pace",
    ),
    Fault(
        "stored items: a dropped collection keeps its rows",
        _ITEMS,
        "shard.deletions.add_collection(self.prefix + dropped)",
        "pass",
        _FAULTS,
    ),
    Fault(
        "stored items: a deleted key keeps its rows",
        "actors/keyed/activations.py",
        "self._items.delete_all(key)",
        "pass",
        _FAULTS,
    ),
    Fault(
        "stored items: a restart does not resume a deletion",
        _DELETIONS,
        "if store.has_rows(DELETION):",
        "if False:",
        "tests/whitebox/cluster/test_stored_items.py -k stored_fixture",
    ),
    Fault(
        "stored items: a deletion ends after its first slice",
        _DELETIONS,
        "if len(cells) < left:",
        "if True:",
        _FAULTS,
    ),
    Fault(
        "stored items: one slice deletes a whole collection",
        _DELETIONS,
        "if self._delete_due(_SLICE_ROWS):",
        "if self._delete_due(1 << 30):",
        "tests/whitebox/test_backlog.py -k deleted_in_slices",
    ),
    Fault(
        "stored items: an answer commits without its deletion marker",
        "actors/keyed/shard_store.py",
        "self.executor.deletions.before_checkpoint()",
        "pass",
        f"{_MODEL} -k expired_answers",
    ),
    Fault(
        "stored items: a sweep deletes answers before their time",
        _DELETIONS,
        "left <= 0 or marker[: _TIME.size] > now",
        "left <= 0",
        _FAULTS,
    ),
    Fault(
        "stored items: a salvage ignores the rows that a page header hides",
        "zray/cli/state_salvage.py",
        "[KeyRange()] if has_hidden_rows else holes",
        "holes",
        f"{_MODEL} -k salvage",
    ),
    Fault(
        "stored items: a salvage is silent about lost answers",
        "zray/cli/state_salvage.py",
        "if losses.may_lack_answers():",
        "if False:",
        f"{_MODEL} -k salvage",
    ),
)
