"""A function table in a dict, for tests without a node."""

from types import SimpleNamespace


def runtime_with(code):
    def put(digest, data):
        code[digest] = data
        return True

    functions = SimpleNamespace(put=put, put_if_room=put, fetch=code.__getitem__)
    return SimpleNamespace(functions=functions)
