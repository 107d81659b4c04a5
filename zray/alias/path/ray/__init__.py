"""An alias of zray, for libraries that import Ray. This package is not Ray."""

from zray.alias.finder import initialize_alias as _initialize_alias

__version__ = "2.55.1"

_initialize_alias(__name__)
