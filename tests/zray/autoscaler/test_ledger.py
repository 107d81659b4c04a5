"""The stored format of the autoscaler's launches."""

import pytest

from zray import errors
from zray.autoscaler.ledger import LaunchRecord, Ledger

FORMAT_1 = b"\x97\x01\xa6zray-1\xa3gpu\xa7command\xa4/run\x92\xa3/vm\xa4down\xc4\x02id"


class Client:
    process_id = b"process"

    def __init__(self, launch):
        self.entries = {b"launch/zray-1": launch}

    def kv(self, op, _namespace, key, *arguments):
        if op == "keys":
            return sorted(each for each in self.entries if each.startswith(key))
        if op == "put":
            self.entries[key] = arguments[0]
            return True
        return self.entries.get(key)


def test_format_1_stays_readable_and_a_later_one_is_refused():
    expected = LaunchRecord(
        name="zray-1",
        node_type="gpu",
        provider="command",
        directory="/run",
        stop_command=["/vm", "down"],
        node=b"id",
    )
    assert Ledger(Client(FORMAT_1)).launches() == [expected]
    with pytest.raises(errors.UserError, match="a later release"):
        Ledger(Client(b"\x97\x02" + FORMAT_1[2:])).launches()
