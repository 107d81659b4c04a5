"""Tests cluster key files: permissions, validation, rotation and revocation."""

import dataclasses
import json
import os
import stat
import subprocess

import pytest
import zmq

from zray.errors import SecurityError
from zray.net import acl, key_files
from zray.net.curve import PEER_ROLES, ClusterKeys, Role, default_directory, make_pair


def _mode(path) -> int:
    return stat.S_IMODE(os.stat(path).st_mode)


@pytest.fixture
def keys(tmp_path):
    return ClusterKeys.create(str(tmp_path / "keys"))


def _file(keys) -> str:
    return os.path.join(keys.directory, "keys.json")


def test_new_keys_are_readable_by_their_owner_only_whatever_the_umask(tmp_path):
    before = os.umask(0)
    try:
        keys = ClusterKeys.create(str(tmp_path / "keys"))
        keys.add(Role.NODE)
    finally:
        os.umask(before)
    assert _mode(keys.directory) == 0o700
    assert {name: _mode(os.path.join(keys.directory, name)) for name in os.listdir(keys.directory)}
    assert all(_mode(each) == 0o600 for each in (tmp_path / "keys").iterdir())


def test_every_role_has_its_own_key_pair_in_the_acl(keys):
    pairs = {role: keys.pair(role) for role in PEER_ROLES}
    assert len({pair.public for pair in pairs.values()}) == 3
    assert all(keys.role_of(pair.public) is role for role, pair in pairs.items())
    assert keys.server_keys() == [pairs[Role.NODE].public]
    assert keys.role_of(make_pair().public) is None


def test_secrets_do_not_appear_in_reprs(keys):
    pair = keys.pair(Role.NODE)
    assert pair.secret.decode() not in repr(pair)
    assert pair.secret.decode() not in repr(keys) + str(vars(keys))


@pytest.mark.parametrize("mode", [0o640, 0o604, 0o620, 0o660])
def test_a_file_open_to_others_is_rejected_with_advice(keys, mode):
    os.chmod(_file(keys), mode)
    with pytest.raises(SecurityError, match=r"keys\.json is open to others .*chmod 0600"):
        ClusterKeys.load(keys.directory)


def test_a_directory_open_to_others_is_rejected(keys):
    os.chmod(keys.directory, 0o750)
    with pytest.raises(SecurityError, match=r"open to others .*chmod 0700"):
        ClusterKeys.load(keys.directory)
    with pytest.raises(SecurityError, match="open to others"):
        ClusterKeys.create(keys.directory)


def test_a_directory_without_keys_suggests_keygen(tmp_path):
    for path in (tmp_path, tmp_path / "nothing"):
        os.chmod(tmp_path, 0o700)
        with pytest.raises(SecurityError, match="zray-node keygen"):
            ClusterKeys.load(str(path))


def test_keys_are_never_overwritten(keys, tmp_path):
    with pytest.raises(SecurityError, match="already"):
        ClusterKeys.create(keys.directory)
    with pytest.raises(SecurityError, match="already"):
        keys.export(keys.directory, Role.CLIENT)


def _broken(plain, how):
    if how == "format":
        plain["format"] = 1
    elif how == "role":
        plain["roster"]["keys"][0][2] = "king"
    elif how == "short key":
        plain["roster"]["keys"][0][0] = "abc"
    elif how == "key out of range":
        plain["roster"]["keys"][0][0] = "#" * 40
    elif how == "foreign secret":
        plain["own"]["node"]["pairs"][0][1] = make_pair().secret.decode()
    elif how == "no list":
        del plain["roster"]
    elif how == "a key twice":
        plain["roster"]["keys"].append(plain["roster"]["keys"][0])
    elif how == "two roles":
        plain["roster"]["keys"][0][1] = "client"
    elif how == "list":
        return []
    return plain


@pytest.mark.parametrize(
    "how",
    [
        "format",
        "role",
        "short key",
        "key out of range",
        "foreign secret",
        "no list",
        "a key twice",
        "two roles",
        "list",
    ],
)
def test_an_invalid_file_is_rejected_and_the_old_acl_is_kept(keys, how):
    member = keys.pair(Role.CLIENT).public
    with open(_file(keys)) as file:
        plain = json.load(file)
    with open(_file(keys), "w") as file:
        json.dump(_broken(plain, how), file)
    with pytest.raises(SecurityError):
        ClusterKeys.load(keys.directory)
    with pytest.raises(SecurityError):
        keys.reload()
    with pytest.raises(SecurityError):
        keys.reload()  # Every reload fails, not only the first.
    assert keys.role_of(member) is Role.CLIENT


def test_a_truncated_file_is_rejected(keys):
    with open(_file(keys), "r+") as file:
        file.truncate(100)
    with pytest.raises(SecurityError, match="not a valid cluster key file"):
        ClusterKeys.load(keys.directory)


def test_another_process_sees_a_change_after_reload(keys):
    elsewhere = ClusterKeys.load(keys.directory)
    assert not elsewhere.reload()
    stranger = make_pair().public
    keys.admit(stranger, Role.GATEWAY)
    assert elsewhere.role_of(stranger) is None
    assert elsewhere.reload()
    assert elsewhere.role_of(stranger) is Role.GATEWAY
    assert elsewhere.revision == 1
    assert not elsewhere.reload()


def test_admit_rejects_an_invalid_key(keys):
    with pytest.raises(SecurityError, match="Z85"):
        keys.admit(b"x" * 39, Role.CLIENT)


@pytest.mark.parametrize("role", PEER_ROLES)
def test_the_old_key_is_invalid_after_the_three_steps_of_a_rotation(keys, role):
    old = keys.pair(role)
    new = keys.add(role)
    assert keys.pair(role) == old
    assert {keys.role_of(old.public), keys.role_of(new.public)} == {role}
    assert keys.activate(role) == new
    assert keys.pair(role) == new
    assert {keys.role_of(old.public), keys.role_of(new.public)} == {role}
    if role is Role.NODE:
        assert keys.server_keys() == [new.public, old.public]
    assert keys.retire(role) == [old.public]
    assert keys.role_of(old.public) is None
    assert keys.role_of(old.public, retired=True) is role
    keys.revoke(old.public)
    assert keys.role_of(old.public, retired=True) is None
    assert keys.pair(role) == new


def test_a_revoked_key_is_not_used_as_an_own_key(keys):
    keys.revoke(keys.pair(Role.GATEWAY).public)
    with pytest.raises(SecurityError, match="no valid gateway key"):
        keys.pair(Role.GATEWAY)


def test_a_client_directory_contains_only_its_own_secret(keys, tmp_path):
    folder = keys.export(str(tmp_path / "client"), Role.CLIENT)
    assert folder.pair(Role.CLIENT) == keys.pair(Role.CLIENT)
    assert folder.server_keys() == keys.server_keys()
    for role in (Role.NODE, Role.GATEWAY):
        with pytest.raises(SecurityError, match=f"no {role} key"):
            folder.pair(role)
        with open(_file(folder)) as file:
            assert keys.pair(role).secret.decode() not in file.read()
    assert _mode(folder.directory) == 0o700
    assert _mode(_file(folder)) == 0o600


def test_keys_are_under_the_home_directory_by_default(monkeypatch, tmp_path):
    monkeypatch.setenv("HOME", str(tmp_path))
    assert default_directory() == str(tmp_path / ".zray" / "cluster")
    assert ClusterKeys.create().directory == default_directory()


# -- per-member keys -----------------------------------------------------------------------------


def _told(keys, member):
    """Send the authority's ACL to another member, as a peer link does."""
    return member.apply_received(keys.acl.to_plain(), keys.pair(Role.NODE).public)


def test_each_member_has_its_own_key_and_can_be_revoked_alone(keys, tmp_path):
    one = keys.issue("one", Role.NODE, str(tmp_path / "one"))
    two = keys.issue("two", Role.NODE, str(tmp_path / "two"))
    shown = {each.pair(Role.NODE).public for each in (keys, one, two)}
    assert len(shown) == 3
    assert set(keys.server_keys()) == shown
    assert _mode(two.directory) == 0o700
    assert _mode(_file(two)) == 0o600
    lost = one.pair(Role.NODE).public
    assert keys.revoke("one") == [lost]
    assert keys.role_of(lost, retired=True) is None
    assert keys.is_revoked(lost)
    assert keys.member_of(lost) == "one"
    assert keys.role_of(two.pair(Role.NODE).public) is Role.NODE
    assert lost not in keys.server_keys()
    with pytest.raises(SecurityError, match="matches no key or member"):
        keys.revoke("one")


def test_acl_updates_are_accepted_only_from_an_authority(keys, tmp_path):
    one = keys.issue("one", Role.NODE, str(tmp_path / "one"))
    two = keys.issue("two", Role.NODE, str(tmp_path / "two"))
    key = two.pair(Role.NODE).public
    assert one.role_of(key) is None
    assert not two.apply_received(keys.acl.to_plain(), keys.pair(Role.NODE).public), (
        "the ACL is unchanged"
    )
    for sender in (key, one.pair(Role.NODE).public, make_pair().public, b""):
        with pytest.raises(SecurityError, match="that may not change it"):
            one.apply_received(keys.acl.to_plain(), sender)
    assert _told(keys, one)
    assert one.role_of(key) is Role.NODE
    assert ClusterKeys.load(one.directory).role_of(key) is Role.NODE, "the change is persisted"
    older = keys.acl.to_plain()
    keys.revoke("two")
    assert _told(keys, one)
    assert not one.apply_received(older, keys.pair(Role.NODE).public)
    assert one.is_revoked(key), "an older ACL does not restore a revoked key"


def test_a_remote_revocation_wins_over_newer_local_changes(keys, tmp_path):
    (key,) = keys.issue("one", Role.NODE, str(tmp_path / "one")).acl.valid_keys("one")
    keys.apply_agreed(keys.acl)
    elsewhere = keys.acl.with_state([key], acl.KeyState.REVOKED)
    for name in ("two", "three"):
        keys.issue(name, Role.NODE, str(tmp_path / name))
    assert keys.apply_agreed(elsewhere)
    for each in (keys, ClusterKeys.load(keys.directory)):
        assert each.is_revoked(key)
        assert [change.member for change in each.pending_changes] == ["two", "three"]
        assert each.acl.valid_keys("two")


def test_an_acl_of_another_cluster_is_rejected(keys, tmp_path):
    one = keys.issue("one", Role.NODE, str(tmp_path / "one"))
    other = ClusterKeys.create(str(tmp_path / "other"))
    with pytest.raises(SecurityError, match="another cluster"):
        one.apply_received(other.acl.to_plain(), keys.pair(Role.NODE).public)


@pytest.mark.parametrize("plain", [None, [], {}, 7, {"cluster": "c"}, {"keys": [[]]}])
def test_a_malformed_acl_is_rejected(keys, plain):
    with pytest.raises(SecurityError, match="invalid key list"):
        keys.apply_received(plain, keys.pair(Role.NODE).public)


def test_an_acl_in_memory_takes_precedence_over_an_older_file(keys, tmp_path):
    """The directory may be read-only, in which case the ACL is kept only in memory."""
    one = keys.issue("one", Role.NODE, str(tmp_path / "one"))
    with open(_file(one)) as file:
        before = file.read()
    keys.admit(make_pair().public, Role.CLIENT, "laptop")
    assert _told(keys, one)
    with open(_file(one), "w") as file:
        file.write(before)
    assert one.reload()
    assert one.acl.version == keys.acl.version


def test_only_the_authority_can_change_keys(keys, tmp_path):
    one = keys.issue("one", Role.NODE, str(tmp_path / "one"))
    for change in (
        lambda: one.add(Role.NODE),
        lambda: one.revoke("head"),
        lambda: one.issue("two", Role.NODE, str(tmp_path / "two")),
        lambda: one.issue_caller("shop", str(tmp_path / "shop")),
        lambda: one.admit(make_pair().public, Role.NODE),
    ):
        with pytest.raises(SecurityError, match="changed only in the key directory of head, where"):
            change()


def test_the_head_cannot_revoke_its_active_key(keys):
    for who in ("head", keys.pair(Role.NODE).public):
        with pytest.raises(SecurityError, match="activate another key first"):
            keys.revoke(who)
    old = keys.pair(Role.NODE).public
    keys.add(Role.NODE)
    keys.activate(Role.NODE)
    assert keys.revoke(old) == [old]
    assert keys.server_keys() == [keys.pair(Role.NODE).public]


def test_a_member_gets_a_new_key_and_its_old_one_is_retired(keys, tmp_path):
    first = keys.issue("one", Role.NODE, str(tmp_path / "first")).pair(Role.NODE).public
    second = keys.issue("one", Role.NODE, str(tmp_path / "second")).pair(Role.NODE).public
    assert keys.server_keys([first]) == keys.server_keys([second]) == [second, first]
    assert keys.retire("one") == [first]
    assert keys.server_keys([first]) == [second]
    assert keys.retire("one") == []
    with pytest.raises(SecurityError, match="no valid key"):
        keys.retire("nobody")


@pytest.mark.parametrize("name", ["", "a b", "x" * 65, "-n", "../up", "node", "gateway", "caller"])
def test_an_invalid_member_name_is_rejected(keys, tmp_path, name):
    with pytest.raises(SecurityError):
        keys.issue(name, Role.NODE, str(tmp_path / "made"))
    assert not (tmp_path / "made").exists()


def test_a_caller_gets_three_keys_as_shell_variables(keys, tmp_path):
    path = keys.issue_caller("shop", str(tmp_path / "shop"))
    script = f'. {path}; printf "%s\\n" "$GATEWAY_KEY" "$CALLER_KEY" "$CALLER_SECRET"'
    told = subprocess.run(["sh", "-c", script], capture_output=True, check=True).stdout.split()
    assert told[0] == keys.pair(Role.GATEWAY).public
    assert zmq.curve_public(told[2]) == told[1]
    assert (keys.role_of(told[1]), keys.member_of(told[1])) == (Role.CALLER, "shop")
    assert (_mode(tmp_path / "shop"), _mode(path)) == (0o700, 0o600)
    with pytest.raises(SecurityError, match="already exists"):
        keys.issue_caller("shop", str(tmp_path / "shop"))
    assert len(keys.acl.valid_keys("shop")) == 1


def test_gateways_know_caller_keys_and_clients_do_not(keys, tmp_path):
    keys.issue_caller("shop", str(tmp_path / "shop"))
    (shop,) = keys.acl.valid_keys("shop")
    assert keys.issue("web", Role.GATEWAY, str(tmp_path / "web")).role_of(shop) is Role.CALLER
    assert keys.issue("laptop", Role.CLIENT, str(tmp_path / "laptop")).role_of(shop) is None


def test_a_name_has_one_role(keys, tmp_path):
    keys.issue("one", Role.CLIENT, str(tmp_path / "one"))
    with pytest.raises(SecurityError, match="one already exists as a client"):
        keys.issue("one", Role.NODE, str(tmp_path / "again"))


@pytest.mark.reaches("net.acl.KEYS_MAX", 5)
def test_a_full_acl_evicts_revoked_keys(keys):
    stranger = make_pair().public
    keys.admit(stranger, Role.CLIENT, "gone")
    keys.revoke("gone")
    for number in range(2):
        keys.admit(make_pair().public, Role.CLIENT, f"client-{number}")
    assert keys.role_of(stranger, retired=True) is None
    with pytest.raises(SecurityError, match="at most 5 keys"):
        keys.admit(make_pair().public, Role.CLIENT, "one-more")


def test_a_revoked_key_cannot_be_admitted_again(keys):
    key = make_pair().public
    keys.admit(key, Role.NODE, "stolen")
    keys.revoke("stolen")
    with pytest.raises(SecurityError, match=r"already listed for stolen \(revoked\)"):
        keys.admit(key, Role.NODE, "harmless")


def test_a_concurrent_replacement_of_the_key_file_is_not_overwritten(keys, tmp_path):
    _plain, seen = key_files.read(keys.directory)
    keys.admit(make_pair().public, Role.CLIENT, "laptop")
    assert not key_files.write(keys.directory, {}, replaces=seen)
    assert ClusterKeys.load(keys.directory).acl.role_of_member("laptop") is Role.CLIENT
    assert os.listdir(keys.directory) == ["keys.json"]


@pytest.mark.reaches("net.acl.KEYS_MAX", 5)
def test_an_old_acl_does_not_revive_a_revoked_key_of_a_full_one(keys):
    stolen = make_pair().public
    keys.admit(stolen, Role.CLIENT, "stolen")
    backup = keys.propose(None)
    keys.revoke("stolen")
    for name in "one", "two":
        keys.admit(make_pair().public, Role.CLIENT, name)
    keys.revoke("one")
    keys.apply_agreed(backup)
    assert keys.role_of(stolen) is None
    keys.apply_agreed(keys.propose(backup))
    assert keys.role_of(stolen) is None
    assert keys.acl.valid_keys("two")


@pytest.mark.reaches("net.acl._VERSION_MAX")
def test_the_last_version_of_an_acl_refuses_a_change_and_stays_readable(keys):
    keys.apply_agreed(dataclasses.replace(keys.propose(None), version=2**53 - 1))
    with pytest.raises(SecurityError, match="last version"):
        keys.admit(make_pair().public, Role.CLIENT, "late")
    assert ClusterKeys.load(keys.directory).server_keys() == keys.server_keys()


@pytest.mark.reaches("net.key_files._FILE_BYTES_MAX")
def test_an_oversized_key_file_is_rejected_by_its_size(keys):
    os.truncate(_file(keys), (16 << 20) + 1)
    with pytest.raises(SecurityError, match="it exceeds"):
        ClusterKeys.load(keys.directory)
