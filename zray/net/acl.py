"""The access control list (ACL): the cluster's members, their roles and their public keys.

A member has one key, or several during a rotation. Each change increments the ACL's version. Only
*authorities*, the members whose nodes replicate the GCS tables, may change it; all other members
accept newer versions. A key's state only moves forward (valid, retired, revoked), so concurrent
changes by two authorities can be merged. A revoked key stays revoked, even after a full ACL has
dropped it. The ACL contains no secrets.
"""

import enum
import re
import struct
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Self

from zmq.utils import z85

from zray.errors import SecurityError
from zray.protocol import knobs
from zray.protocol.roles import Role

PUBLIC_KEY_BYTES = 40
"""The length of a key in its text form: 32 bytes in Z85."""

KEYS_MAX = knobs.raises(10_000)
"""The number of keys of a cluster. A new key replaces the oldest retired or revoked one, and raises
SecurityError if all are valid."""

_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")
_VERSION_MAX = knobs.raises(1 << 53)
"""The number of changes of a cluster's keys, which JSON must represent exactly. A further change
raises SecurityError."""


class KeyState(enum.StrEnum):
    """The state of a listed key."""

    VALID = "valid"
    RETIRED = "retired"
    """The key opens no new connections, but its open connections stay."""
    REVOKED = "revoked"
    """The key is rejected, and its open connections are closed."""


_STATE_ORDER = list(KeyState)
"""The states in the order in which a key passes through them."""


@dataclass(frozen=True, slots=True)
class ListedKey:
    """A public key in the ACL.

    Args:
        public: the key in Z85.
        member: the member that owns the key.
        role: the member's role.
        since: the Unix time at which the key was listed.
    """

    public: bytes
    member: str
    role: Role
    since: int
    state: KeyState = KeyState.VALID

    def to_plain(self) -> list[Any]:
        return [self.public.decode(), self.member, str(self.role), self.since, str(self.state)]


@dataclass(frozen=True, slots=True)
class Acl:
    """One version of the ACL. It is immutable because ZAP handlers read it in other threads.

    Args:
        cluster: a random name that keeps the ACLs of different clusters apart.
        authorities: the members that may change the ACL.
        keys: the keys, oldest first.
    """

    cluster: str
    authorities: tuple[str, ...]
    version: int
    keys: tuple[ListedKey, ...]
    by_public: dict[bytes, ListedKey] = field(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        if self.version >= _VERSION_MAX:  # No member could read such a version.
            knobs.reached("_VERSION_MAX")
            raise SecurityError("the key list has reached its last version: create new keys")
        object.__setattr__(self, "by_public", {key.public: key for key in self.keys})

    # -- queries ---------------------------------------------------------------------------------

    def valid_keys(self, member: str) -> list[bytes]:
        """Return the keys with which a member may open connections, newest first."""
        member_keys = [key for key in self.keys if key.member == member]
        return [key.public for key in reversed(member_keys) if key.state is KeyState.VALID]

    def node_keys(self) -> list[bytes]:
        """Return the valid keys of all nodes, the authorities' keys first."""
        names = dict.fromkeys((*self.authorities, *(key.member for key in self.keys)))
        nodes = {key.member for key in self.keys if key.role is Role.NODE}
        return [key for name in names if name in nodes for key in self.valid_keys(name)]

    def members_without(self, public: bytes, seen: Mapping[str, str]) -> list[str]:
        """Return the members that dial the holder of a key, and may not know that key.

        Args:
            seen: for each member, the newest key in the last version that it is known to have got.
        """
        listed, position = self.by_public[public], {k.public: at for at, k in enumerate(self.keys)}
        if listed.role is Role.GATEWAY:
            roles = {Role.CALLER}
        else:
            roles = {*Role} - {Role.CALLER} if listed.member in self.authorities else set()
        # A member's file has the keys that were listed before its own.
        newest = {
            key.member: max(at, position.get(seen.get(key.member, "").encode(), 0))
            for at, key in enumerate(self.keys)
            if key.role in roles and key.state is KeyState.VALID
        }
        return sorted(member for member, at in newest.items() if at < position[public])

    def role_of_member(self, member: str) -> Role | None:
        return next((key.role for key in self.keys if key.member == member), None)

    # -- changes -----------------------------------------------------------------------------------

    def with_key(self, public: bytes, member: str, role: Role, since: int) -> Self:
        """Return the next version, with a key added.

        Raises SecurityError if the name or the key is malformed, the member has another role, or
        the key is already listed.
        """
        check_name(member)
        check_key(public, "the new key")
        existing_role = self.role_of_member(member)
        if existing_role not in (None, role):
            raise SecurityError(
                f"{member} already exists as a {existing_role}: choose another name"
            )
        existing = self.by_public.get(public)
        if existing is not None:
            raise SecurityError(
                f"this key is already listed for {existing.member} ({existing.state})"
            )
        return self._next_version((*self.keys, ListedKey(public, member, role, since)))

    def with_state(self, publics: Collection[bytes], state: KeyState) -> Self:
        """Return the next version, with the given keys in a new state."""
        keys = (replace(key, state=state) if key.public in publics else key for key in self.keys)
        return self._next_version(tuple(keys))

    def with_authorities(self, members: Iterable[str], version: int) -> Self:
        """Return the given version with new authorities, or self if they are unchanged."""
        names = tuple(sorted(set(members)))
        if names == self.authorities:
            return self
        return replace(self, authorities=names, version=version)

    def missing_changes(self, changes: Iterable[ListedKey]) -> list[ListedKey]:
        """Return the changed keys that this ACL lacks, or has in an earlier state.

        A key is skipped if its member has another role here, because a member has only one role.
        """
        missing = []
        for key in changes:
            known = self.by_public.get(key.public)
            if known is None:
                is_new = self.role_of_member(key.member) in (None, key.role)
            else:
                is_new = _STATE_ORDER.index(known.state) < _STATE_ORDER.index(key.state)
            if is_new:
                missing.append(key)
        return missing

    def forgotten_keys(self, older: Acl) -> set[bytes]:
        """Return the keys of an older ACL that this one may have dropped because it is full.

        They must not come back, because they were retired or revoked.
        """
        if len(self.keys) < KEYS_MAX:
            return set()
        newest = max(key.since for key in self.keys)
        return {key.public for key in older.keys if key.since <= newest} - self.by_public.keys()

    def with_changes(self, changes: Iterable[ListedKey], version: int) -> Self:
        """Return the ACL with another member's changes merged in.

        Args:
            changes: keys that were added or have changed state.
            version: the minimum version of the result.

        Raises SecurityError if the ACL would have too many keys.
        """
        new = {key.public: key for key in self.missing_changes(changes)}
        if not new:
            # A member with a higher version than the others would ignore their next change as
            # stale.
            return self if version <= self.version else replace(self, version=version)
        keys = (*(new.pop(key.public, key) for key in self.keys), *new.values())
        changed = self._next_version(keys)
        return replace(changed, version=max(changed.version, version))

    def _next_version(self, keys: tuple[ListedKey, ...]) -> Self:
        surplus = len(keys) - KEYS_MAX
        if surplus > 0:
            knobs.reached("KEYS_MAX")
            expired = [key for key in keys if key.state is not KeyState.VALID][:surplus]
            if len(expired) < surplus:
                raise SecurityError(f"a cluster has at most {KEYS_MAX} keys: revoke some")
            keys = tuple(key for key in keys if key not in expired)
        return replace(self, version=self.version + 1, keys=keys)

    def visible_to(self, member: str) -> Self:
        """Return the same version, reduced to the keys of all nodes and of one other member.

        A gateway also gets the callers' keys, because it authenticates them.
        """
        is_gateway = self.role_of_member(member) is Role.GATEWAY
        known = (Role.NODE, Role.CALLER) if is_gateway else (Role.NODE,)
        keys = (key for key in self.keys if key.role in known or key.member == member)
        return replace(self, keys=tuple(keys))

    # -- serialization ---------------------------------------------------------------------------

    def to_plain(self) -> dict[str, Any]:
        return {
            "cluster": self.cluster,
            "authorities": list(self.authorities),
            "version": self.version,
            "keys": [key.to_plain() for key in self.keys],
        }


def parse_acl(plain: Any) -> Acl:
    """Parse the result of Acl.to_plain(). Raise SecurityError if any field is invalid."""
    try:
        cluster, version, listed = plain["cluster"], plain["version"], plain["keys"]
        # Older releases had a single authority.
        authorities = plain["authorities"] if "authorities" in plain else [plain["authority"]]
        if type(cluster) is not str or not 0 < len(cluster) <= 64:
            raise ValueError("invalid cluster name")
        if type(version) is not int or not 0 < version < _VERSION_MAX:
            raise ValueError(f"version {version!r}")
        if type(listed) is not list or len(listed) > KEYS_MAX:
            raise ValueError(f"more than {KEYS_MAX} keys")
        if type(authorities) is not list or not authorities:
            raise ValueError("no authorities")
        for authority in authorities:
            check_name(authority)
        keys = tuple(parse_key(*row) for row in listed)
    except (ValueError, TypeError, KeyError) as error:
        raise SecurityError(f"invalid key list: {error!r}") from None
    roles: dict[str, Role] = {}
    for key in keys:
        if roles.setdefault(key.member, key.role) is not key.role:
            raise SecurityError(f"invalid key list: {key.member} has two roles")
    acl = Acl(cluster, tuple(authorities), version, keys)
    if len(acl.by_public) != len(keys):
        raise SecurityError("invalid key list: a key appears twice")
    return acl


def parse_key(public: Any, member: Any, role: Any, since: Any, state: Any) -> ListedKey:
    """Parse the result of ListedKey.to_plain().

    Raises ValueError, TypeError or SecurityError if any field is invalid.
    """
    if type(public) is not str or type(since) is not int or not 0 <= since < _VERSION_MAX:
        raise ValueError("a key has an invalid text or time")
    key = public.encode()
    check_key(key, "a member's key")
    check_name(member)
    return ListedKey(key, member, Role(role), since, KeyState(state))


def check_name(member: Any) -> None:
    if type(member) is not str or not _NAME.fullmatch(member):
        raise SecurityError(
            f"{member!r} is not a valid member name: use 1 to 64 letters, digits, '.', '_' and '-'"
        )


def check_key(key: bytes, description: str) -> None:
    """Raise SecurityError unless these bytes are a key in Z85."""
    try:
        is_valid = len(key) == PUBLIC_KEY_BYTES and len(z85.decode(key)) == 32
    except KeyError, ValueError, struct.error:
        is_valid = False
    if not is_valid:
        raise SecurityError(f"{description} is not {PUBLIC_KEY_BYTES} characters of Z85")
