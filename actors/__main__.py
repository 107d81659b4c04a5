"""Start the zygote: ``python -m zray.actors zygote --fd N --dir DIR --begun-fd M``.

What    Reads the arguments and runs the process that forks workers; or, with ``worker``, goes on
        as one that needed an interpreter of its own.
Never   is run by hand.
"""

from __future__ import annotations

import argparse
import sys


def main() -> int:
    """Run the zygote, or a worker; returns the exit status."""
    parser = argparse.ArgumentParser(prog="python -m zray.actors")
    parser.add_argument("what", choices=["zygote", "worker"])
    parser.add_argument("--fd", type=int, required=True)
    parser.add_argument("--dir", required=True)
    parser.add_argument("--begun-fd", type=int, default=-1)
    arguments = parser.parse_args()
    if arguments.what == "worker":
        from .process.bootstrap import begin_alone

        return begin_alone(arguments.fd, arguments.dir)
    from zray.host import log_stream

    from .process.zygote import serve

    log_stream.install()
    return serve(arguments.fd, arguments.dir, arguments.begun_fd)


if __name__ == "__main__":
    sys.exit(main())
