"""An alias of zray.util.state, under the import path of older Ray releases."""

import sys

from zray.util import state

sys.modules[__name__] = state
sys.modules[f"{__name__}.api"] = state
