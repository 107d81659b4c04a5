"""The entry point for `python -m zray.cli`, which is the same as `zray-node`."""

from zray.cli import main

main()
