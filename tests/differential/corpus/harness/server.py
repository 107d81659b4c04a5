"""Answers pytest's requests with the functions of oracle.py or driver.py."""

import importlib
import sys
from multiprocessing.connection import Connection


def serve(subject):
    """Serve until pytest sends None. `subject` has the globals of one file of the corpus."""
    role, descriptor, *address = sys.argv[1:]
    module = importlib.import_module(f"harness.{role}")
    if address:
        module.connect(*address, subject.get("PRELOAD"))
    with Connection(int(descriptor)) as connection:
        for function, args in iter(connection.recv, None):
            connection.send(getattr(module, function)(*args))
