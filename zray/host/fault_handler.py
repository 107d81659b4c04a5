"""Makes a process print its Python stacks at a fatal signal, and at SIGUSR1."""

import faulthandler
import signal


def install_fault_handler() -> None:
    # An error quotes the end of the log, from which a C stack would displace the cause.
    faulthandler.enable(c_stack=False)
    faulthandler.register(signal.SIGUSR1, all_threads=True)
