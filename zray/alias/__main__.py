"""The entry point of the `ray` command, which `zray-node alias install` provides."""

import sys

from zray.alias.activation import DIRECTORY
from zray.alias.command import main

if __name__ == "__main__":
    # The command reads Ray's variables. PYTHONPATH stays, because a node would pass it to all jobs.
    sys.path.append(DIRECTORY)
    sys.exit(main(sys.argv[1:]))
