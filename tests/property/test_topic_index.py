"""Compares readers that follow the changes of a TopicIndex with a plain dictionary."""

import random

import pytest

from zray.brokers.gcs_client.topic_index import TopicIndex
from zray.protocol.messages import TOPIC_DIGEST_BYTES

TOPICS = [bytes([number]) * TOPIC_DIGEST_BYTES for number in range(2)]


class Reader:
    def __init__(self, topic):
        self.topic = topic
        self.revision = 0
        self.rows = {}

    def renew(self, index):
        self.revision, is_snapshot, rows = index.changes(self.topic, self.revision)
        merged = dict(rows) if is_snapshot else self.rows | dict(rows)
        self.rows = {key: value for key, value in merged.items() if value is not None}
        return len(rows)


@pytest.mark.parametrize("seed", range(10))
def test_a_reader_has_the_rows_of_its_topic_after_each_renewal(seed):
    rng, index, model = random.Random(seed), TopicIndex(), {}
    readers = [Reader(topic) for topic in TOPICS * 2]
    for _ in range(2000):
        if rng.random() < 0.01:
            index.clear()
            model.clear()
        key = rng.choice(TOPICS) + bytes([rng.randrange(8)])
        model[key] = rng.choice([None, rng.randbytes(2)])
        index.apply(key, model[key])
        if rng.random() < 0.5:
            reader = rng.choice(readers)
            reader.renew(index)
            expected = {key: row for key, row in model.items() if row and reader.topic in key}
            assert reader.rows == expected


def test_a_renewal_reads_only_the_changes_of_its_topic():
    index, reader = TopicIndex(), Reader(TOPICS[0])
    for number in range(100):
        index.apply(TOPICS[0] + bytes([number]), b"row")
    assert [reader.renew(index), reader.renew(index)] == [100, 0]
    for number in range(100):
        index.apply(TOPICS[0] + bytes([number]), None)
        index.apply(TOPICS[0] + bytes([100 + number]), b"row")
        for other in range(200):
            index.apply(TOPICS[1] + bytes([other]), b"row")
        assert reader.renew(index) == 2
