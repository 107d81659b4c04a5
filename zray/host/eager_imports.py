"""Exempts zray's own modules from Python's `-X lazy_imports=all`.

Their imports register handlers and pickle's extension codes, and bind functions before a worker
patches them. A finalizer, a signal handler or a process without descriptors cannot import at all.
"""

import sys


def install() -> None:
    """Add a filter of lazy imports, which asks the program's own filter about other modules."""
    earlier = sys.get_lazy_imports_filter()

    def may_be_lazy(importer: str | None, name: str, fromlist: tuple[str, ...] | None) -> bool:
        is_own = str(importer).partition(".")[0] == "zray"
        return not is_own and (earlier is None or bool(earlier(importer, name, fromlist)))

    sys.set_lazy_imports_filter(may_be_lazy)
