"""Truncates the output of a failed setup command for its RuntimeEnvSetupError."""

from zray.protocol import knobs
from zray.protocol.sizes import truncated

_OUTPUT_MAX = knobs.counts(4000)
"""The number of characters that the error quotes from the end of the output."""


def tail_of(output: str) -> str:
    return truncated(output, _OUTPUT_MAX, lambda: knobs.reached("_OUTPUT_MAX"), keeps_end=True)
