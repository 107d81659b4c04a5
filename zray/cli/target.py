"""Finds the node through which a command reaches its cluster."""

import contextlib
from collections.abc import Generator
from typing import NamedTuple

from zray import errors
from zray.cli import nodes
from zray.launch import config, discovery, node_address


class Target(NamedTuple):
    """The options that select a cluster."""

    directory: str | None
    address: str | None
    keys: str | None

    def or_program(self) -> Target:
        """Without options, select the node of the only running program, if there is one."""
        is_default = all(option is None for option in self)
        return self._replace(directory=nodes.program_directory()) if is_default else self

    @contextlib.contextmanager
    def node(self) -> Generator[str]:
        """Yield the directory of a local node, or of a client node that joins for this command."""
        if self.directory is not None and self.address is not None:
            raise errors.OptionError("--dir and --address exclude each other", option="dir")
        if self.directory is not None and self.keys is None:
            yield nodes.running_directory(self.directory)
            return
        settings = config.resolve({"address": self.address, "keys": self.keys}, called="zray-node")
        address = settings.values.get("address", "auto")
        if self.directory is not None or node_address.cluster_endpoints(address) is None:
            if self.keys is not None:
                raise errors.OptionError("--keys needs --address zray://HOST:PORT", option="keys")
            named = None if self.address == "auto" else self.address
            yield nodes.running_directory(named)
            return
        try:
            choice = discovery.choose_node(settings, {})
        except errors.NodeStartError as error:
            raise nodes.NoNodeError(str(error)) from None
        if choice.directory is not None:
            yield choice.directory
        else:
            from zray.launch.nodes import OwnNode

            own = OwnNode(choice.settings, None)
            try:
                yield own.directory
            finally:
                own.stop(terminate=True)
