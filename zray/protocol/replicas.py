"""The names under which the replicas of a served name are registered.

Each name in the name table has one holder. The replicas of a name therefore have unique names in a
namespace of their own, which a lookup lists if the name itself has no holder.
"""

_INFIX, _SEPARATOR = "/replicas:", "#"


def replica_namespace(namespace: str, name: str) -> str:
    return f"{namespace}{_INFIX}{name}"


def replica_name(name: str, unique: str) -> str:
    return f"{name}{_SEPARATOR}{unique}"


def public_name(namespace: str, name: str) -> tuple[str, str]:
    """Return the namespace and name that callers use for an entry of the name table."""
    served, separator, _unique = name.rpartition(_SEPARATOR)
    suffix = _INFIX + served
    if separator and namespace.endswith(suffix):
        return namespace.removesuffix(suffix), served
    return namespace, name
