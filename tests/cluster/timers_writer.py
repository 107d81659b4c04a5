"""Wrote durable_timers.tar.xz, with the first release whose journals had timers and batches.

Never run it again with a later release. Run as: python -m tests.cluster.timers_writer DIRECTORY
"""

import sys

import zray


class Reminders:
    """Stored states and calls name this class, so its code must not change."""

    def __init__(self):
        self.seen = []
        self.hourly = self.remind("hourly", every=3600, after=1)

    def remind(self, text, **options):
        return zray.get_runtime_context().current_actor.add.options(**options).remote(text)

    def remind_later(self, text):
        self.remind(text, after=1)

    @zray.method(batch_size=2, batch_wait=0.1)
    def add(self, text):
        self.seen += text
        return text

    def read(self):
        return self.seen


def create(directory, name):
    return zray.remote(Reminders).options(name=name, recovery="replay", durable=directory).remote()


def write(directory):
    checkpointed, logged = create(directory, "checkpointed"), create(directory, "logged")
    zray.get([logged.add.remote("a"), logged.add.remote("b"), logged.remind_later.remote("later")])
    zray.get(checkpointed.__ray_ready__.remote())
    zray.kill(logged)
    zray.kill(checkpointed)


if __name__ == "__main__":
    from tests.cluster import timers_writer

    with zray.init(address="local", num_cpus=1):
        timers_writer.write(sys.argv[1])
