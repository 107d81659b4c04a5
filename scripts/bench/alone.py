"""An actor for the start-up benchmark.

It has a module of its own, because each worker imports the module of its actor's class and should
import nothing else.
"""

import os

import zray


@zray.remote(num_cpus=0)
class Alone(zray.Actor):
    """An actor that reports its process id."""

    def pid(self) -> int:
        return os.getpid()
