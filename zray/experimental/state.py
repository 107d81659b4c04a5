"""An alias of zray.util.state, under the import path of older Ray releases."""

from __future__ import annotations

import sys

from zray.util import state

sys.modules[__name__] = state
sys.modules[f"{__name__}.api"] = state
