"""Vector environments that run their environments in actors.

vector_env.py  VectorEnv, with the API of Gymnasium
sb3.py         SB3VecEnv, with the API of Stable-Baselines3, which is imported on first use
factories.py   creates the environments in an actor, with the driver's registry
"""

from typing import TYPE_CHECKING, Any

from zray.util.gymnasium.vector_env import VectorEnv

if TYPE_CHECKING:
    from zray.util.gymnasium.sb3 import SB3VecEnv as SB3VecEnv

# SB3VecEnv is left out, so that `import *` works without Stable-Baselines3.
__all__ = ["VectorEnv"]


def __getattr__(name: str) -> Any:
    if name != "SB3VecEnv":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from zray.util.gymnasium.sb3 import SB3VecEnv

    return SB3VecEnv
