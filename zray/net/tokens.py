"""The tokens that authenticate the processes of a node to each other.

The node generates a secret when it starts and gives it to each process in WELCOME. A token is the
keyed hash of a process id. It is sent in the READY command of a direct channel, and is part of the
routing id on the node's ZeroMQ sockets. A program that merely finds a socket's path therefore
cannot send a process results to unpickle. The secret never leaves the node's processes and is never
written to a file.
"""

SECRET_BYTES = 32
TOKEN_BYTES = 64
"""A token is 32 bytes in hex, so that any ZeroMQ socket can present it as text."""


def token(secret: bytes, process: bytes) -> bytes:
    """Return the token that proves that a process knows its node's secret."""
    import hashlib  # Importing it takes 3 ms, so defer it.

    digest = hashlib.blake2b(process, key=secret, digest_size=TOKEN_BYTES // 2)
    return digest.hexdigest().encode()


def is_valid_token(secret: bytes, process: bytes, presented: bytes) -> bool:
    """Return whether a presented token is valid for this process id."""
    return constant_time_equal(token(secret, process), presented)


def constant_time_equal(expected: bytes, presented: bytes) -> bool:
    import hmac

    return hmac.compare_digest(expected, presented)


def routing_id(secret: bytes, process: bytes) -> bytes:
    """Return a process's unforgeable routing id."""
    return process + token(secret, process)
