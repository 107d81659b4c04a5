"""The entry point of the zygote: `python -m zray.actors zygote --fd N --dir DIR --begun-fd M`.

With `worker`, it resumes a worker that had to exec() a new interpreter. Only zray runs this.
"""

import argparse
import gc
import sys

from zray.host import installation


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m zray.actors")
    parser.add_argument("what", choices=["zygote", "worker"])
    parser.add_argument("--fd", type=int, required=True)
    parser.add_argument("--dir", required=True)
    parser.add_argument("--begun-fd", type=int, default=-1)
    parser.add_argument("--snapshot", default="")
    arguments = parser.parse_args()
    installation.use_snapshot(arguments.snapshot)
    if arguments.what == "worker":
        from .process.after_exec import resume

        return resume(arguments.fd)
    gc.disable()  # Until serve() has finished the imports, which collections would slow down.
    from zray.host import log_stream

    from .process.zygote import serve

    log_stream.install()
    return serve(arguments.fd, arguments.dir, arguments.begun_fd)


if __name__ == "__main__":
    sys.exit(main())
