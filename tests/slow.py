"""The former home of sweep()."""

from tests.tiers import sweep as sweep
