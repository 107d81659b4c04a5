"""A member's CURVE keys, and the ZAP handler that authenticates connections.

ClusterKeys represents a key directory, which holds the member's own key pairs and a copy of the ACL
(acl.py). The ACL changes while nodes run, and each handshake is checked against the newest version.
Every key has a role: a node or a client (a driver) may ship code, whereas a gateway may only call
existing actors.

Authentication fails closed: a key that cannot be looked up is rejected. Secret keys are never
printed, and never written where other users can read them.
"""

import contextlib
import os
import time
from collections import Counter
from collections.abc import Callable, Collection, Generator, Iterable
from dataclasses import dataclass, field
from typing import Any

import zmq
from zmq.utils import z85

from zray.errors import SecurityError
from zray.protocol.roles import PEER_ROLES as PEER_ROLES
from zray.protocol.roles import Role as Role

from . import key_files
from .acl import Acl, KeyState, ListedKey, check_key, check_name, parse_acl, parse_key

ZAP_DOMAIN = b"zray"

_FORMAT = 2
CALLER_FILE = "caller.env"
"""The credentials file for a program that calls through a gateway."""
ZAP_ENDPOINT = "inproc://zeromq.zap.01"
_FIRST_MEMBER = "head"
"""The name of the member that creates a cluster's keys."""


@dataclass(frozen=True, slots=True)
class KeyPair:
    """A CURVE key pair, with both halves in Z85 (40 bytes)."""

    public: bytes
    secret: bytes = field(repr=False)


@dataclass(frozen=True, slots=True)
class _Credentials:
    """The key pairs that a directory holds for one role."""

    member: str
    pairs: tuple[KeyPair, ...]
    """The active pair, followed by pairs that are listed but not in use."""


@dataclass(slots=True)
class _KeyFile:
    """The contents of the key file. Once published, an instance is replaced and never modified."""

    own: dict[Role, _Credentials]
    acl: Acl
    changes: tuple[ListedKey, ...] = ()
    """Local changes that the cluster has not accepted yet."""


def make_pair() -> KeyPair:
    """Return a new key pair. Raise SecurityError if libzmq was built without CURVE."""
    if not zmq.has("curve"):
        raise SecurityError("this libzmq was built without CURVE: install pyzmq from PyPI (>=27.3)")
    public, secret = zmq.curve_keypair()
    return KeyPair(public, secret)


def default_directory() -> str:
    return os.path.join(os.path.expanduser("~"), ".zray", "cluster")


class ClusterKeys:
    """The keys in one directory. Any thread may read them.

    Use create(), load() or ensure() instead of the constructor.
    """

    def __init__(
        self, directory: str, contents: _KeyFile, file_version: key_files.Fingerprint
    ) -> None:
        self.directory = directory
        self.revision = 0
        """A counter of the changes that reload() and apply_agreed() have found."""
        self._contents = contents
        self._file_version = file_version

    @classmethod
    def create(cls, directory: str | None = None) -> ClusterKeys:
        """Create the key directory of a new cluster, with one pair for each role.

        The directory becomes the cluster's first authority. Raises SecurityError if it already
        holds keys or is accessible to other users.
        """
        own: dict[Role, _Credentials] = {}
        acl = Acl(os.urandom(16).hex(), (_FIRST_MEMBER,), 0, ())
        for role in PEER_ROLES:
            member = _FIRST_MEMBER if role is Role.NODE else str(role)
            own[role] = _Credentials(member, (make_pair(),))
            acl = acl.with_key(own[role].pairs[0].public, member, role, int(time.time()))
        return cls._write_new(directory or default_directory(), _KeyFile(own, acl))

    @classmethod
    def _write_new(cls, directory: str, contents: _KeyFile) -> ClusterKeys:
        path = os.path.abspath(directory)
        key_files.make_directory(path)
        with key_files.locked(path):
            if key_files.has_keys(path):
                raise SecurityError(
                    f"{path} holds cluster keys already: use them, change them with"
                    " `zray-node keys`, or choose another directory"
                )
            key_files.write(path, _serialize(contents))
        return cls.load(path)

    @classmethod
    def load(cls, directory: str | None = None) -> ClusterKeys:
        """Read a key directory. Raise SecurityError if it has no keys or others can read them."""
        path = os.path.abspath(directory or default_directory())
        return cls(path, *_read(path))

    @classmethod
    def ensure(cls, directory: str | None = None) -> ClusterKeys:
        """Load the keys, creating them if needed. Raise SecurityError if they are unusable."""
        path = os.path.abspath(directory or default_directory())
        if not key_files.has_keys(path):
            try:
                return cls.create(path)
            except SecurityError:
                # Otherwise another process created them concurrently.
                if not key_files.has_keys(path):
                    raise
        return cls.load(path)

    def reload(self) -> bool:
        """Read the file again if it has changed, and return whether it has.

        Raises SecurityError if the new file is unusable; the old contents then stay in force.
        """
        if key_files.fingerprint(self.directory) == self._file_version:
            return False
        contents, file_version = _read(self.directory)
        known = self._contents.acl
        if known.cluster == contents.acl.cluster and known.version > contents.acl.version:
            # An ACL received from the cluster takes precedence over an older file.
            contents = _KeyFile(contents.own, _merged(known, contents.changes), contents.changes)
        self._contents, self._file_version = contents, file_version
        self.revision += 1
        return True

    # -- queries ---------------------------------------------------------------------------------

    @property
    def acl(self) -> Acl:
        """The newest ACL that this member knows."""
        return self._contents.acl

    @property
    def is_authority(self) -> bool:
        """Whether this directory may change the ACL."""
        own = self._contents.own.get(Role.NODE)
        return own is not None and own.member in self._contents.acl.authorities

    @property
    def pending_changes(self) -> tuple[ListedKey, ...]:
        """Local changes that the cluster has not accepted yet."""
        return self._contents.changes

    def member(self, role: Role) -> str:
        """Return this directory's member name for a role. Raise SecurityError if it has none."""
        return self._credentials(role).member

    def _credentials(self, role: Role) -> _Credentials:
        own = self._contents.own.get(role)
        if own is None:
            raise SecurityError(
                f"{self.directory} has no {role} key: create one on the head with"
                f" `zray-node keys issue NAME --role {role}`"
            )
        return own

    @property
    def roles(self) -> list[Role]:
        return list(self._contents.own)

    def pairs(self, role: Role) -> tuple[KeyPair, ...]:
        """Return a role's pairs, the active one first. Raise SecurityError if there are none."""
        return self._credentials(role).pairs

    def pair(self, role: Role) -> KeyPair:
        """Return a role's active pair. Raise SecurityError if it is missing or revoked."""
        own = self._credentials(role)
        by_public = self._contents.acl.by_public
        for pair in own.pairs:
            listed = by_public.get(pair.public)
            if listed is not None and listed.state is not KeyState.REVOKED:
                return pair
        raise SecurityError(
            f"{self.directory} has no valid {role} key: the keys of {own.member} were"
            " revoked. Create another one on the head with `zray-node keys issue`"
        )

    def server_keys(self, known_keys: Iterable[bytes] = ()) -> list[bytes]:
        """Return the public keys that a node may present, the most likely first.

        Args:
            known_keys: keys that the node is known by. Each stands for all valid keys of its
                member, or for itself if it is not listed. If there are none, the keys of all nodes
                are returned.
        """
        acl = self._contents.acl
        if not known_keys:
            return acl.node_keys()
        candidates: dict[bytes, None] = {}
        for key in known_keys:
            listed = acl.by_public.get(key)
            if listed is None:
                candidates[key] = None
            else:
                candidates.update(dict.fromkeys(acl.valid_keys(listed.member)))
        return list(candidates)

    def role_of(self, public: bytes, *, retired: bool = False) -> Role | None:
        """Return the role of a valid public key (Z85), or None.

        Args:
            retired: whether to accept retired keys as well.
        """
        listed = self._contents.acl.by_public.get(public)
        if listed is None or listed.state is KeyState.REVOKED:
            return None
        return listed.role if retired or listed.state is KeyState.VALID else None

    def is_revoked(self, public: bytes) -> bool:
        listed = self._contents.acl.by_public.get(public)
        return listed is not None and listed.state is KeyState.REVOKED

    def member_of(self, public: bytes) -> str:
        """Return the member that owns or owned a key, or "" if the key is not listed."""
        listed = self._contents.acl.by_public.get(public)
        return "" if listed is None else listed.member

    # -- changes, which only an authority may make -----------------------------------------------

    def add(self, role: Role) -> KeyPair:
        """Create and list another pair for one of this directory's roles (rotation, step 1)."""
        pair = make_pair()
        with self._transaction() as contents:
            own = self._credentials(role)
            contents.own[role] = _Credentials(own.member, (*own.pairs, pair))
            contents.acl = contents.acl.with_key(pair.public, own.member, role, int(time.time()))
        return pair

    def activate(self, role: Role) -> KeyPair:
        """Switch to a role's newest pair, once all nodes know it (rotation, step 2)."""
        with self._transaction() as contents:
            *others, newest = self._credentials(role).pairs
            contents.own[role] = _Credentials(self.member(role), (newest, *others))
        return newest

    def retire(self, target: Role | str) -> list[bytes]:
        """Retire a member's old keys, and return them (rotation, step 3).

        Unlike revoke(), this leaves open connections alone.

        Args:
            target: a member's name, or one of this directory's roles. This directory's members keep
                their active key, and any other member keeps its newest.
        """
        with self._transaction() as contents:
            own = next(
                (each for role, each in contents.own.items() if target in (role, each.member)), None
            )
            member = str(target) if own is None else own.member
            valid = contents.acl.valid_keys(member)
            if not valid:
                raise SecurityError(f"{member} has no valid key: see `zray-node keys list`")
            current = valid[0] if own is None else own.pairs[0].public
            removed = [key for key in valid if key != current]
            contents.acl = contents.acl.with_state(removed, KeyState.RETIRED)
            self._drop_secrets(contents, removed)
        return removed

    def admit(self, public: bytes, role: Role, member: str = "") -> None:
        """List a public key whose secret key this directory does not hold.

        Raises SecurityError if the key is malformed or its member has another role.
        """
        check_key(public, "the key to admit")
        with self._transaction() as contents:
            name = member or f"{role}-{z85.decode(public)[:4].hex()}"
            contents.acl = contents.acl.with_key(public, name, role, int(time.time()))

    def issue(self, member: str, role: Role, directory: str) -> ClusterKeys:
        """Create a key for a new or existing member, in a directory that is to be copied to it.

        Raises SecurityError if the directory already holds keys, the name is invalid, or the member
        has another role.
        """
        self._check_member_name(member)
        if key_files.has_keys(os.path.abspath(directory)):
            raise SecurityError(f"{directory} holds cluster keys already: choose another directory")
        pair = make_pair()
        with self._transaction() as contents:
            contents.acl = contents.acl.with_key(pair.public, member, role, int(time.time()))
        return self._write_member_directory(directory, role, _Credentials(member, (pair,)))

    def _check_member_name(self, member: str) -> None:
        check_name(member)
        if member in tuple(Role):
            raise SecurityError(f"{member!r} is a role: choose another name for the member")

    def issue_caller(self, member: str, directory: str) -> str:
        """Create a key for a program that calls through a gateway, and return the file's path.

        The program need not have zray installed, so the file consists of shell assignments and
        includes the gateway's public key. Raises the same errors as issue().
        """
        self._check_member_name(member)
        pair = make_pair()
        with self._transaction() as contents:
            contents.acl = contents.acl.with_key(pair.public, member, Role.CALLER, int(time.time()))
            keys = {
                "GATEWAY_KEY": self._gateway_key(),
                "CALLER_KEY": pair.public,
                "CALLER_SECRET": pair.secret,
            }
            # Z85 contains no quote characters.
            text = "".join(f"{name}='{key.decode()}'\n" for name, key in keys.items())
            return key_files.write_text(os.path.abspath(directory), CALLER_FILE, text)

    def _gateway_key(self) -> bytes:
        """Return this directory's gateway key, or else the newest valid one in the ACL."""
        if Role.GATEWAY in self._contents.own:
            return self.pair(Role.GATEWAY).public
        for key in reversed(self._contents.acl.keys):
            if key.role is Role.GATEWAY and key.state is KeyState.VALID:
                return key.public
        raise SecurityError(
            "the cluster has no valid gateway key: create one with `zray-node keys issue"
            " NAME --role gateway`"
        )

    def export(self, directory: str, role: Role) -> ClusterKeys:
        """Copy this directory's pairs for one role into a new directory, for sharing.

        Raises SecurityError if that directory already holds keys.
        """
        self.pair(role)
        return self._write_member_directory(directory, role, self._credentials(role))

    def _write_member_directory(self, directory: str, role: Role, own: _Credentials) -> ClusterKeys:
        acl = self._contents.acl
        if role is not Role.NODE:
            # Members that authenticate only nodes need not know the other members.
            acl = acl.visible_to(own.member)
        return self._write_new(directory, _KeyFile({role: own}, acl))

    def revoke(self, target: bytes | str) -> list[bytes]:
        """Permanently revoke a key, or all keys of a member, and return the revoked keys.

        Their connections are closed. Raises SecurityError if no key matches, or if this node's
        active key would be revoked.
        """
        with self._transaction() as contents:
            removed = [
                key.public
                for key in contents.acl.keys
                if target in (key.public, key.member) and key.state is not KeyState.REVOKED
            ]
            if not removed:
                raise SecurityError(
                    f"{_text(target)} matches no key or member that could be revoked"
                )
            if contents.own[Role.NODE].pairs[0].public in removed:
                raise SecurityError(
                    f"{_text(target)} includes this node's active key: activate another key"
                    " first (`zray-node keys add`, then `zray-node keys activate`)"
                )
            contents.acl = contents.acl.with_state(removed, KeyState.REVOKED)
            self._drop_secrets(contents, removed)
        return removed

    def _drop_secrets(self, contents: _KeyFile, removed: list[bytes]) -> None:
        for role, own in contents.own.items():
            remaining = tuple(pair for pair in own.pairs if pair.public not in removed)
            contents.own[role] = _Credentials(own.member, remaining)

    @contextlib.contextmanager
    def _transaction(self) -> Generator[_KeyFile]:
        """Lock the directory, yield a copy of its contents to modify, then save and reload it."""
        with key_files.locked(self.directory):
            self.reload()
            if not self.is_authority:
                raise SecurityError(
                    "keys can be changed only in the key directory of"
                    f" {' or '.join(self.acl.authorities)}, where the GCS tables are:"
                    f" the cluster would ignore changes in {self.directory}"
                )
            before = self._contents
            contents = _KeyFile(dict(before.own), before.acl)
            yield contents
            known = before.acl.by_public
            new = {key.public: key for key in contents.acl.keys if known.get(key.public) != key}
            contents.changes = tuple(
                {**{key.public: key for key in before.changes}, **new}.values()
            )
            key_files.write(self.directory, _serialize(contents))
        self.reload()

    # -- synchronization with the cluster --------------------------------------------------------

    def propose(self, agreed: Acl | None, authorities: Collection[str] = ()) -> Acl:
        """Return the ACL that this directory proposes to the cluster.

        Args:
            agreed: the cluster's current ACL, or None if it has none yet.
            authorities: the new authorities; empty to leave them unchanged.

        Raises SecurityError if the ACL would have too many keys.
        """
        local = self._contents.acl
        if agreed is None or agreed.cluster != local.cluster:
            agreed = local  # An ACL of another cluster name predates these keys.
        # An ACL older than the local one was restored from a backup. Merge all local keys into it,
        # so that no revoked key becomes valid again.
        changes = self._contents.changes
        if local.version > agreed.version:
            changes = local.keys
            if forgotten := local.forgotten_keys(agreed):
                agreed = agreed.with_state(forgotten, KeyState.REVOKED)
        proposal = agreed.with_changes(changes, local.version)
        if authorities:
            proposal = proposal.with_authorities(
                authorities, max(proposal.version, local.version) + 1
            )
        return proposal

    def apply_agreed(self, offered: Acl) -> bool:
        """Apply the ACL that the cluster has agreed on, and return whether the local one changed.

        Local changes that it lacks stay in force. An older ACL contributes only the keys and states
        that are new here, above all revocations.
        """
        before = self._contents
        self._contents = _with_agreed(before, offered)
        if self._contents == before:
            return False
        self.revision += 1
        with contextlib.suppress(OSError, SecurityError), key_files.locked(self.directory):
            contents, file_version = _read(self.directory)
            updated = _with_agreed(contents, offered)
            if updated != contents:
                key_files.write(self.directory, _serialize(updated), replaces=file_version)
        return self._contents.acl != before.acl

    def apply_received(self, plain: Any, sender_key: bytes) -> bool:
        """Apply an ACL that an authority has sent, and return whether it was newer.

        The ACL is saved to the file. If that fails, it still applies for the life of this process.

        Args:
            plain: the result of Acl.to_plain().
            sender_key: the sender's authenticated public key.

        Raises SecurityError if the ACL is invalid or not from an authority of this cluster.
        """
        offered = parse_acl(plain)
        known = self._contents.acl
        if offered.cluster != known.cluster:
            raise SecurityError("the key list belongs to another cluster")
        if self.member_of(sender_key) not in known.authorities or self.is_revoked(sender_key):
            raise SecurityError("the key list comes from a member that may not change it")
        return offered.version > known.version and self.apply_agreed(offered)


class ZapHandler:
    """The ZAP handler (RFC 27) that authenticates peers for all sockets of one context.

    Create it before the first bind. Without a handler libzmq accepts every peer, unless
    ZAP_ENFORCE_DOMAIN is set, so use it together with secure_server().

    Args:
        admits: the roles that may connect.
        is_allowed: returns whether the member with this name may connect. None allows all.
    """

    def __init__(
        self,
        context: zmq.Context[zmq.Socket[bytes]],
        keys: ClusterKeys,
        admits: Collection[Role] = PEER_ROLES,
        is_allowed: Callable[[str], bool] | None = None,
    ) -> None:
        self._keys = keys
        self._admits, self._is_allowed = admits, is_allowed
        self._socket = context.socket(zmq.REP)
        self._socket.setsockopt(zmq.LINGER, 0)
        self._socket.bind(ZAP_ENDPOINT)
        self.descriptor = int(self._socket.get(zmq.FD))
        self.refused: Counter[str] = Counter()
        """The number of rejected handshakes, by reason."""
        self.admitted: set[bytes] = set()
        """The listed keys that have connected."""

    def serve(self) -> bool:
        """Answer all pending requests, and return whether there were any."""
        had_requests = False
        while True:
            try:
                request = self._socket.recv_multipart(zmq.DONTWAIT)
            except zmq.Again:
                return had_requests
            had_requests = True
            self._socket.send_multipart(self._authenticate(request))

    def _authenticate(self, request: list[bytes]) -> list[bytes]:
        request_id = request[1] if len(request) > 1 else b""
        if len(request) != 7:
            return self._refuse(request_id, "malformed")
        version, _request_id, domain, _address, _routing_id, mechanism, client_key = request
        if version != b"1.0" or domain != ZAP_DOMAIN:
            return self._refuse(request_id, "malformed")
        if mechanism != b"CURVE" or len(client_key) != 32:
            return self._refuse(request_id, "mechanism")
        public = z85.encode(client_key)
        try:
            self._keys.reload()
        except SecurityError:
            # An unreadable file may contain new revocations, so fail closed.
            return self._refuse(request_id, "unreadable keys")
        role = self._keys.role_of(public)
        if role is None:
            known = self._keys.member_of(public)
            return self._refuse(request_id, "key that counts no more" if known else "unknown key")
        if role not in self._admits:
            return self._refuse(request_id, f"key of a {role}")
        if self._is_allowed is not None and not self._is_allowed(self._keys.member_of(public)):
            return self._refuse(request_id, "member that is not allowed")
        self.admitted.add(public)
        return [b"1.0", request_id, b"200", b"OK", public, b""]

    def _refuse(self, request_id: bytes, reason: str) -> list[bytes]:
        self.refused[reason] += 1
        return [b"1.0", request_id, b"400", b"not a member", b"", b""]

    def close(self) -> None:
        """Close the handler. Close the sockets that it guards first."""
        self._socket.close(0)


def secure_server(socket: zmq.Socket[bytes], pair: KeyPair) -> None:
    """Configure an unbound socket as a CURVE server that fails closed."""
    socket.setsockopt(zmq.CURVE_SERVER, 1)
    socket.setsockopt(zmq.CURVE_SECRETKEY, pair.secret)
    socket.setsockopt(zmq.ZAP_DOMAIN, ZAP_DOMAIN)
    # Without this option, a missing handler would admit any peer that knows the public key.
    socket.setsockopt(zmq.ZAP_ENFORCE_DOMAIN, 1)


def secure_client(socket: zmq.Socket[bytes], pair: KeyPair, server_key: bytes) -> None:
    """Configure an unconnected socket to talk only to the holder of ``server_key``."""
    socket.setsockopt(zmq.CURVE_PUBLICKEY, pair.public)
    socket.setsockopt(zmq.CURVE_SECRETKEY, pair.secret)
    socket.setsockopt(zmq.CURVE_SERVERKEY, server_key)


# -- the key file --------------------------------------------------------------------------------


def _read(directory: str) -> tuple[_KeyFile, key_files.Fingerprint]:
    plain, file_version = key_files.read(directory)
    try:
        return _parse(plain), file_version
    except (ValueError, TypeError, KeyError, AttributeError, SecurityError) as error:
        path = os.path.join(directory, key_files.FILE)
        raise SecurityError(f"{path} is not a valid cluster key file: {error}") from None


def _parse(plain: Any) -> _KeyFile:
    if plain["format"] != _FORMAT:
        raise ValueError(
            f"it has format {plain['format']!r}, and this release reads format {_FORMAT}"
        )
    own: dict[Role, _Credentials] = {}
    for role, entry in plain["own"].items():
        check_name(entry["member"])
        pairs = (KeyPair(a.encode(), b.encode()) for a, b in entry["pairs"])
        own[Role(role)] = _Credentials(entry["member"], tuple(map(_validated, pairs)))
    changes = tuple(parse_key(*row) for row in plain.get("changes", ()))
    return _KeyFile(own, parse_acl(plain["roster"]), changes)


def _merged(acl: Acl, changes: Iterable[ListedKey]) -> Acl:
    """Return the ACL with the changes merged in, or unchanged if they do not fit."""
    try:
        return acl.with_changes(changes, 0)
    except SecurityError:
        return acl


def _with_agreed(contents: _KeyFile, agreed: Acl) -> _KeyFile:
    """Return the key file's contents after the cluster has agreed on an ACL."""
    if agreed.cluster != contents.acl.cluster:
        return contents
    if agreed.version < contents.acl.version:
        forgotten = contents.acl.forgotten_keys(agreed)
        keys = (key for key in agreed.keys if key.public not in forgotten)
        return _KeyFile(contents.own, _merged(contents.acl, keys), contents.changes)
    pending = tuple(agreed.missing_changes(contents.changes))
    return _KeyFile(contents.own, _merged(agreed, pending), pending)


def _validated(pair: KeyPair) -> KeyPair:
    check_key(pair.public, "a public key")
    check_key(pair.secret, "a secret key")
    if zmq.curve_public(pair.secret) != pair.public:
        raise ValueError(f"the secret key of {pair.public!r} does not match it")
    return pair


def _serialize(contents: _KeyFile) -> dict[str, Any]:
    return {
        "format": _FORMAT,
        "own": {
            role: {
                "member": own.member,
                "pairs": [[pair.public.decode(), pair.secret.decode()] for pair in own.pairs],
            }
            for role, own in contents.own.items()
        },
        "roster": contents.acl.to_plain(),
        "changes": [key.to_plain() for key in contents.changes],
    }


def _text(target: bytes | str) -> str:
    return target.decode(errors="replace") if isinstance(target, bytes) else target
