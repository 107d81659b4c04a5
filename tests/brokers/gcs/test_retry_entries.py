"""What the retry entry of a detached job means to the GCS."""

from zray.brokers.gcs import commands as gcs_commands
from zray.brokers.gcs.restore import mark_all_ended
from zray.brokers.gcs.standalone import run
from zray.brokers.storage.memory_store import MemoryStore
from zray.brokers.storage.store import Row
from zray.protocol.detached_jobs import NAMESPACE, RECORD_PREFIX, RETRY_PREFIX


def test_a_retry_entry_does_not_survive_a_restore():
    store = MemoryStore()
    run(store, [gcs_commands.KvPut(NAMESPACE, RECORD_PREFIX + b"ab", b"record", True)])
    run(store, [gcs_commands.KvPut(NAMESPACE, RETRY_PREFIX + b"ab", b"spec", True)])
    rows = [Row("kv", key, entry) for key, entry in store.scan("kv").entries]
    assert [row.entry.value for row in mark_all_ended(rows, 9, 0.0, "restored")] == [b"record"]
