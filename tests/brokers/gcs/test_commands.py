"""Tests the validation and the effects of each GCS command."""

import pytest

from tests.knobs import shrunk
from tests.wire import forged
from zray.brokers.gcs import apply as rules
from zray.brokers.gcs import apply_deaths, gc
from zray.brokers.gcs import commands as gcs_commands
from zray.brokers.gcs.apply import apply
from zray.brokers.gcs.commands import Command, decode_command
from zray.brokers.gcs.records import ActorRecord, JobRecord, NodeRecord
from zray.brokers.gcs.standalone import read_function
from zray.brokers.raft.configuration import Configuration
from zray.brokers.storage.lmdb_store import LmdbStore
from zray.brokers.storage.write_batch import WriteBatch
from zray.errors import GcsError, RemoteProtocolError
from zray.protocol.code_ids import code_hash
from zray.protocol.codec import encode, kinds_of, name_of
from zray.protocol.journal_records import ENDED, RECORD_PREFIX
from zray.protocol.packing import packb
from zray.protocol.version import own_release

NODE = b"node" + bytes(4)
HEIR = b"heir" + bytes(4)
DRIVER = b"nodedriv"
ACTOR = b"nodedriv" + bytes(8)
FOREIGN = b"elsedriv" + bytes(8)

COMMANDS = {name_of(each): each for each in kinds_of(Command)}
GOOD = {
    "SESSION_OPEN": ["me"],
    "NOOP": [],
    "REFUSED": ["it is not for a gateway"],
    "LEASE_SETTINGS": [{"lease_s": 5.0}, True],
    "JOIN": [
        NODE,
        {"control": "tcp://a:1"},
        {"CPU": 2.0},
        {"zone": "a"},
        "host",
        7,
        "node",
        own_release(),
    ],
    "RELEASES": [],
    "RAISE_VERSION": [5],
    "LEAVE": [NODE, 1],
    "SUCCESSOR": [NODE, 1, HEIR],
    "NODE_DIED": [NODE, 1, "silence"],
    "NODE_ENDS": [],
    "NAMES_FREE": [[NODE[:4]], b""],
    "PRUNE": ["nodes", [[NODE, 1]]],
    "SESSION_END": [[bytes(16)]],
    "ACTOR_REGISTER": [{"actor_id": ACTOR, "class_id": b"c", "name": "a"}],
    "ACTOR_UPDATE": [ACTOR, {"state": "alive"}],
    "ACTOR_END": [ACTOR, True],
    "JOURNAL_UPDATE": [RECORD_PREFIX + b"name", ACTOR, {"state": ENDED}],
    "ACTOR_LOOKUP": [ACTOR],
    "ACTOR_LIST": [None, None, 10, b""],
    "JOB_START": [{"job_id": DRIVER, "entrypoint": "train.py"}],
    "JOB_FINISH": [DRIVER, "succeeded", 2.0, "", None],
    "JOB_LIST": [10, b""],
    "NODE_LIST": [10, b""],
    "FUNCTION_CHUNK": [bytes(16), 1, b"x"],
    "FUNCTION_PUT": [code_hash(b"x"), 1, b"x"],
    "CODE_INDEX": [b""],
    "CODE_DELETE": [bytes(16), 1],
    "INHERITANCE": [HEIR, 1, [NODE], []],
    "FUNCTION_DROP": [[bytes(16)]],
    "FUNCTION_GET": [bytes(16), 0],
    "KV_PUT": ["n", b"k", b"v", True],
    "KV_DELETE": ["n", b"k"],
    "KV_GET": ["n", b"k"],
    "KV_EXISTS": ["n", b"k"],
    "KV_KEYS": ["n", b"", 10, b""],
    "NAME_RELEASE": ["n", "a", ACTOR],
    "NAME_LOOKUP": ["n", "a"],
    "NAME_LIST": [None, 10, b""],
    "TRANSACT": [
        [["kv", b"k", "missing", None]],
        [["put", "kv", b"k", b"v"], ["delete", "groups", b"g"], ["get", "nodes", b"n"]],
        [],
    ],
    "GET": ["kv", b"k"],
    "RANGE": ["kv", b"", 10, b""],
    "BACKUP": [b""],
    "VOTERS": [],
    "VOTER_ADD": [bytes(8), "tcp://a:1"],
    "VOTER_REMOVE": [bytes(8)],
    "VOTERS_SET": [Configuration().pack(), b""],
    "VOTER_LEAD": [bytes(8)],
    "RENEW": [1.5, 0.1, b"row"],
    "LOAD": [b"row"],
    "WATCH": ["load", b"", 0],
    "READ_LEASE": [1.5, 3],
    "READ_BARRIER": [1],
    "UNWATCH": ["nodes", b""],
}
# These values are invalid for every field, apart from the exceptions below.
NEVER: tuple[object, ...] = (
    -1,
    [1],
    {1: 2},
    b"x" * 501,
    "\0" * 3,
    1 << 63,
    [[]],
    {"no such": 1},
)
TAKES_ANY_TEXT = {
    "why",
    "address",
    "client",
    "host",
    "cause",
    "namespace",
    "name",
    "message",
    "state",
}
TAKES_ANY_BYTES = {"value", "cursor", "chunk", "job_id", "load"}


def check_command(command):
    return decode_command(encode(command))


def claim(namespace, name, actor):
    record = {"actor_id": actor, "class_id": b"c", "namespace": namespace, "name": name}
    return gcs_commands.ActorRegister(record)


@pytest.fixture
def store(tmp_path):
    with LmdbStore(tmp_path / "gcs") as opened:
        yield opened


@pytest.fixture
def run(store):
    """Return a function that runs one command as the state machine does."""

    def do(command, now=1.0):
        given = check_command(command)
        overlay = WriteBatch(store)
        result, writes = apply(overlay, given, now)
        assert (result, writes) == apply(overlay, given, now), "the command is not deterministic"
        assert isinstance(given, gcs_commands.Write | gcs_commands.Internal) or not writes
        overlay.write(writes)
        store.commit(overlay.changes)
        assert store.revision == overlay.revision
        return result

    return do


def test_there_is_an_example_of_every_command():
    assert GOOD.keys() == COMMANDS.keys()


@pytest.mark.parametrize("name", GOOD)
def test_well_formed_fields_pass_even_with_an_unknown_trailing_one(name):
    assert type(decode_command(forged(COMMANDS[name], *GOOD[name], "later"))) is COMMANDS[name]


@pytest.mark.parametrize(
    "name", [name for name, kind in COMMANDS.items() if not issubclass(kind, gcs_commands.Internal)]
)
def test_a_malformed_field_is_rejected_by_name(name):
    for place, field in enumerate(COMMANDS[name].__struct_fields__):
        for wrong in NEVER:
            if isinstance(wrong, str) and field in TAKES_ANY_TEXT:
                continue
            if isinstance(wrong, bytes) and field in TAKES_ANY_BYTES:
                continue
            if field in ("resources",) and wrong == {"no such": 1}:
                continue
            if field in ("stamp", "silent_s", "ended_at") and isinstance(wrong, int):
                continue
            if field in ("compare", "success", "failure") and wrong == []:
                continue
            fields = list(GOOD[name])
            fields[place] = wrong
            with pytest.raises(RemoteProtocolError, match=field):
                decode_command(forged(COMMANDS[name], *fields))


def test_an_unknown_command_is_refused():
    with pytest.raises(RemoteProtocolError, match="not a message"):
        decode_command(packb([99]))


@pytest.mark.parametrize("table", ["nodes", "epochs", "answers", "names", "_meta", "new"])
def test_a_transaction_may_not_write_typed_or_unknown_tables(table):
    for operation in (["put", table, b"k", b"v"], ["delete", table, b"k"]):
        with pytest.raises(RemoteProtocolError, match="success"):
            check_command(gcs_commands.Transact([], [operation], []))


# ----------------------------------------------------------------------------------------- nodes


def test_each_join_gives_a_higher_incarnation(run, store):
    assert run(gcs_commands.Join(*GOOD["JOIN"]), now=5.0) == 1
    assert run(gcs_commands.Join(*GOOD["JOIN"])) == 2
    assert run(gcs_commands.Leave(NODE, 2)) is True
    assert run(gcs_commands.Join(*GOOD["JOIN"])) == 3
    record = NodeRecord.unpack(store.get("nodes", NODE).value)
    assert (record.incarnation, record.state, record.resources) == (3, "alive", {"CPU": 2.0})


def test_only_the_current_incarnation_of_a_node_can_leave_or_die(run, store):
    run(gcs_commands.Join(*GOOD["JOIN"]))
    run(gcs_commands.Join(*GOOD["JOIN"]))
    assert run(gcs_commands.NodeDied(NODE, 1, "late news")) is False
    assert run(gcs_commands.NodeDied(NODE, 2, "news")) is True
    assert run(gcs_commands.Leave(NODE, 2)) is False
    assert run(gcs_commands.Leave(b"nobody!!", 1)) is False
    assert NodeRecord.unpack(store.get("nodes", NODE).value).state == "dead"


def successor_of(store, node):
    return NodeRecord.unpack(store.get("nodes", node).value).successor


def join(run, *nodes):
    for node in nodes:
        run(gcs_commands.Join(node, *GOOD["JOIN"][1:]))


@pytest.mark.parametrize(
    "end", [gcs_commands.Leave(NODE, 1), gcs_commands.NodeDied(NODE, 1, "silence")]
)
def test_a_dead_node_keeps_the_successor_that_it_chose(run, store, end):
    join(run, NODE, HEIR)
    assert run(gcs_commands.Successor(NODE, 1, HEIR)) is True
    assert run(end) is True
    assert successor_of(store, NODE) == HEIR
    assert run(gcs_commands.Successor(NODE, 1, b"")) is False, (
        "a dead node cannot choose a successor"
    )
    run(gcs_commands.Leave(HEIR, 1))
    assert successor_of(store, NODE) == HEIR, (
        "its metadata failed over together with its successor's"
    )


def test_a_dead_node_cannot_become_a_successor(run, store):
    join(run, NODE, HEIR)
    run(gcs_commands.Successor(NODE, 1, HEIR))
    run(gcs_commands.Leave(HEIR, 1))
    run(gcs_commands.Leave(NODE, 1))
    assert successor_of(store, NODE) == b""


def test_a_new_incarnation_does_not_inherit_the_choice_of_successor(run, store):
    join(run, NODE, HEIR)
    run(gcs_commands.Successor(NODE, 1, HEIR))
    join(run, NODE)
    assert run(gcs_commands.Successor(NODE, 1, HEIR)) is False
    run(gcs_commands.Leave(NODE, 2))
    assert successor_of(store, NODE) == b""


def state_of(store, actor):
    return ActorRecord.unpack(store.get("actors", actor).value).state


def test_actors_that_outlive_their_owner_node_follow_the_chain_of_successors(run, store):
    third = b"thrd" + bytes(4)
    join(run, NODE, HEIR, third)
    run(gcs_commands.Successor(NODE, 1, HEIR))
    run(gcs_commands.Successor(HEIR, 1, third))
    mortal, spent = (ACTOR[:8] + bytes(7) + bytes([each]) for each in (1, 2))
    lasting = {"outlives_home": True, "class_id": b"c"}
    run(gcs_commands.ActorRegister({**lasting, "actor_id": ACTOR, "name": "a", "restarts_left": 1}))
    run(
        gcs_commands.ActorRegister(
            {"actor_id": mortal, "class_id": b"c", "name": "m", "restarts_left": 1}
        )
    )
    run(gcs_commands.ActorRegister({**lasting, "actor_id": spent, "name": "s", "restarts_left": 0}))
    run(gcs_commands.Leave(NODE, 1))
    assert [state_of(store, each) for each in (ACTOR, mortal, spent)] == [
        "restarting",
        "dead",
        "dead",
    ]
    run(gcs_commands.NamesFree([NODE[:4]], b""))
    assert run(gcs_commands.NameList(None, limit=10, after=b""))[0] == [["", "a", ACTOR]]
    run(gcs_commands.Leave(HEIR, 1))
    assert state_of(store, ACTOR) == "restarting"
    run(gcs_commands.Leave(third, 1))
    assert state_of(store, ACTOR) == "dead", "no live node has the actor's spec"
    assert run(claim("", "a", FOREIGN)) == b""
    run(gcs_commands.NamesFree(apply_deaths.owned_prefixes(store, third), b""))
    assert run(claim("", "a", FOREIGN)) is None


def test_an_owner_node_that_failed_over_twice_is_processed_once_when_its_successor_dies(run, store):
    """Otherwise the transaction would name each actor twice, fail, and crash every GCS process."""
    join(run, NODE, HEIR)
    lasting = {"outlives_home": True, "class_id": b"c", "restarts_left": 1}
    run(gcs_commands.ActorRegister({**lasting, "actor_id": ACTOR, "name": "a"}))
    run(gcs_commands.Successor(NODE, 1, HEIR))
    run(gcs_commands.NodeDied(NODE, 1, "silence"))
    join(run, NODE)
    run(gcs_commands.Successor(NODE, 2, HEIR))
    run(gcs_commands.NodeDied(NODE, 2, "silence"))
    run(gcs_commands.NodeDied(HEIR, 1, "silence"))
    assert state_of(store, ACTOR) == "dead"


def prune(run, store):
    """Run one complete pruning pass."""
    look = gc.PruneScan(store)
    while not look.is_done:
        for command in look.step():
            run(command)


@pytest.mark.reaches("brokers.gcs.gc.ENDED_ROWS_MAX", 0)
def test_a_pruned_node_rejoins_with_a_higher_incarnation(run, store):
    """The GCS must still reject messages from the earlier incarnation."""
    run(gcs_commands.Join(*GOOD["JOIN"]))
    run(gcs_commands.Leave(NODE, 1))
    record = NodeRecord.unpack(store.get("nodes", NODE).value)
    assert (record.state, record.host) == ("dead", "host")
    prune(run, store)
    assert store.get("nodes", NODE) is None
    assert run(gcs_commands.Join(*GOOD["JOIN"])) == 2


@pytest.mark.reaches("brokers.gcs.gc.ENDED_ROWS_MAX", 0)
def test_the_row_of_a_dead_node_stays_while_an_actor_with_its_prefix_lives(run, store):
    other = b"othr" + bytes(4)
    for node in (NODE, HEIR, other):
        run(gcs_commands.Join(node, *GOOD["JOIN"][1:]))
    lives = {"outlives_home": True, "restarts_left": 5}
    run(gcs_commands.ActorRegister({"actor_id": ACTOR, "class_id": b"c", **lives}))
    run(gcs_commands.Successor(NODE, 1, HEIR))
    for node in (NODE, other):
        run(gcs_commands.NodeDied(node, 1, "silence"))
    prune(run, store)
    assert state_of(store, ACTOR) != "dead"
    assert store.get("nodes", NODE) is not None
    assert store.get("nodes", other) is None


@pytest.mark.reaches("brokers.gcs.gc.ENDED_ROWS_MAX", 0)
def test_a_released_link_of_a_chain_of_successors_is_pruned_and_the_chain_holds(run, store):
    middle = b"midl" + bytes(4)
    for node in (NODE, middle, HEIR):
        run(gcs_commands.Join(node, *GOOD["JOIN"][1:]))
    for node, successor in ((NODE, middle), (middle, HEIR)):
        run(gcs_commands.Successor(node, 1, successor))
        run(gcs_commands.NodeDied(node, 1, "silence"))
    prune(run, store)
    assert len(store.scan("nodes").entries) == 3
    assert not run(gcs_commands.Inheritance(HEIR, 2, [], [NODE, middle])), "a wrong incarnation"
    run(gcs_commands.Inheritance(HEIR, 1, [NODE], [middle]))
    prune(run, store)
    assert store.get("nodes", middle) is None
    assert NodeRecord.unpack(store.get("nodes", NODE).value).successor == HEIR


def test_a_node_death_ends_only_the_actors_names_and_jobs_of_that_node(run, store):
    run(gcs_commands.Join(*GOOD["JOIN"]))
    run(gcs_commands.ActorRegister({"actor_id": ACTOR, "class_id": b"c", "name": "here"}))
    run(gcs_commands.ActorRegister({"actor_id": FOREIGN, "class_id": b"c", "name": "there"}))
    run(gcs_commands.JobStart({"job_id": DRIVER}))
    run(gcs_commands.JobStart({"job_id": b"elsedriv"}))
    run(gcs_commands.NodeDied(NODE, 1, "silence"), now=9.0)
    here = ActorRecord.unpack(store.get("actors", ACTOR).value)
    assert here.state == "dead"
    assert "silence" in here.death_cause
    assert run(gcs_commands.NameLookup("", "here")) is None
    assert run(gcs_commands.NameLookup("", "there")) == FOREIGN
    rival = {"actor_id": b"elseelse" + bytes(8), "class_id": b"c", "name": "here"}
    # The actor may run until its lease expires.
    assert run(gcs_commands.ActorRegister(rival)) == b""
    run(gcs_commands.NamesFree([b"else"], b""))
    assert run(gcs_commands.ActorRegister(rival)) == b""
    run(gcs_commands.NamesFree([NODE[:4]], b""))
    assert run(gcs_commands.ActorRegister(rival)) is None
    ended = JobRecord.unpack(store.get("jobs", DRIVER).value)
    assert (ended.state, ended.ended_at) == ("failed", 9.0)
    assert JobRecord.unpack(store.get("jobs", b"elsedriv").value).state == "running"


@pytest.mark.reaches("brokers.gcs.gc.ENDED_ROWS_MAX", 2)
@pytest.mark.reaches("brokers.gcs.gc.STEP_ROWS", 2)
def test_pruning_keeps_live_records_and_the_newest_dead_ones(run, store):
    ids = [DRIVER + number.to_bytes(8, "big") for number in range(5)]
    for actor_id in ids:
        run(gcs_commands.ActorRegister({"actor_id": actor_id, "class_id": b"c"}))
    for actor_id in (ids[3], ids[1], ids[0], ids[2]):
        run(gcs_commands.ActorUpdate(actor_id, {"state": "dead"}))
    prune(run, store)
    assert [key for key, _ in store.scan("actors").entries] == [ids[0], ids[2], ids[4]]


def test_pruning_skips_a_record_that_changed_after_it_was_selected(run, store):
    run(gcs_commands.Join(*GOOD["JOIN"]))
    run(gcs_commands.Leave(NODE, 1))
    chosen = [[NODE, store.get("nodes", NODE).modify_revision]]
    run(gcs_commands.Join(*GOOD["JOIN"]))
    assert run(gcs_commands.Prune("nodes", chosen)) == 0
    assert store.get("nodes", NODE) is not None


# ---------------------------------------------------------------------------------------- actors


def test_a_name_belongs_to_one_actor_until_it_dies(run):
    other = DRIVER + b"\1" * 8
    assert (
        run(gcs_commands.ActorRegister({"actor_id": ACTOR, "class_id": b"c", "name": "a"})) is None
    )
    assert (
        run(gcs_commands.ActorRegister({"actor_id": ACTOR, "class_id": b"c", "name": "a"})) is None
    )
    assert (
        run(gcs_commands.ActorRegister({"actor_id": other, "class_id": b"c", "name": "a"})) == ACTOR
    )
    assert run(gcs_commands.ActorLookup(other)) is None
    assert run(gcs_commands.ActorUpdate(ACTOR, {"state": "dead", "death_cause": "first"})) == "dead"
    assert run(gcs_commands.ActorUpdate(ACTOR, {"state": "dead", "death_cause": "again"})) == "dead"
    assert ActorRecord.unpack(run(gcs_commands.ActorLookup(ACTOR))).death_cause == "first"
    assert (
        run(gcs_commands.ActorRegister({"actor_id": other, "class_id": b"c", "name": "a"})) is None
    )
    with pytest.raises(GcsError, match="dead"):
        run(gcs_commands.ActorUpdate(ACTOR, {"state": "alive"}))


def test_a_registered_actor_is_found_by_id_and_by_name(run):
    fields = {
        **{"actor_id": ACTOR, "class_id": b"c", "name": "counter", "namespace": "demo"},
        **{"job_id": DRIVER, "detached": True, "restarts_left": -1},
        "options": {"num_cpus": 1, "labels": ["a"]},
    }
    assert run(gcs_commands.ActorRegister(fields)) is None
    assert ActorRecord.unpack(run(gcs_commands.ActorLookup(ACTOR))) == ActorRecord(**fields)
    assert run(gcs_commands.NameLookup("demo", "counter")) == ACTOR
    assert run(gcs_commands.NameLookup("", "counter")) is None
    assert (
        run(gcs_commands.ActorRegister({**fields, "actor_id": FOREIGN, "namespace": "other"}))
        is None
    )


def test_a_repeated_registration_changes_nothing(run):
    record = {"actor_id": ACTOR, "class_id": b"c", "name": "a"}
    run(gcs_commands.ActorRegister(record))
    run(gcs_commands.ActorUpdate(ACTOR, {"state": "alive"}))
    assert run(gcs_commands.ActorRegister(record)) is None
    assert ActorRecord.unpack(run(gcs_commands.ActorLookup(ACTOR))).state == "alive"


def test_an_actor_death_releases_the_name_in_the_same_revision(run, store):
    run(gcs_commands.ActorRegister({"actor_id": ACTOR, "class_id": b"c", "name": "a"}))
    before = store.revision
    run(gcs_commands.ActorUpdate(ACTOR, {"state": "dead", "death_cause": "killed"}))
    assert store.revision == before + 1
    assert run(claim("", "a", FOREIGN)) is None


def test_a_repeated_actor_death_does_not_release_a_reused_name(run):
    run(gcs_commands.ActorRegister({"actor_id": ACTOR, "class_id": b"c", "name": "a"}))
    assert run(gcs_commands.ActorEnd(ACTOR, False)) is True
    run(gcs_commands.ActorRegister({"actor_id": FOREIGN, "class_id": b"c", "name": "a"}))
    assert run(gcs_commands.ActorEnd(ACTOR, False)) is False
    run(gcs_commands.ActorUpdate(ACTOR, {"state": "dead"}))
    assert run(gcs_commands.NameLookup("", "a")) == FOREIGN


def test_an_invalid_actor_update_is_rejected(run):
    with pytest.raises(GcsError, match="register it first"):
        run(gcs_commands.ActorUpdate(ACTOR, {"state": "alive"}))
    for change in ({"name": "other"}, {"actor_id": FOREIGN}, {"state": "asleep"}):
        with pytest.raises(RemoteProtocolError, match="changes"):
            check_command(gcs_commands.ActorUpdate(ACTOR, change))
    with pytest.raises(GcsError, match="zero"):
        run(gcs_commands.ActorRegister({"actor_id": ACTOR, "class_id": b"c", "name": "a\0b"}))


def test_actors_are_listed_by_state_and_job(run):
    ids = [DRIVER + number.to_bytes(8, "big") for number in range(3)]
    for actor_id, job in zip(ids, (b"a", b"b", b"b"), strict=True):
        run(gcs_commands.ActorRegister({"actor_id": actor_id, "class_id": b"c", "job_id": job}))
    run(gcs_commands.ActorUpdate(ids[2], {"state": "alive"}))

    def listed(state, job):
        records, _after = run(gcs_commands.ActorList(state, job, limit=10, after=b""))
        return [ActorRecord.unpack(record).actor_id for record in records]

    assert listed(None, b"b") == ids[1:]
    assert listed("pending", b"b") == [ids[1]]


def test_names_are_listed_by_namespace(run):
    run(claim("a", "x", ACTOR))
    run(claim("ab", "y", FOREIGN))
    assert run(gcs_commands.NameList(None, limit=10, after=b""))[0] == [
        ["a", "x", ACTOR],
        ["ab", "y", FOREIGN],
    ]
    assert run(gcs_commands.NameList("a", limit=10, after=b""))[0] == [["a", "x", ACTOR]]


def test_a_dead_actor_does_not_release_a_name_that_another_actor_has_claimed(run):
    run(
        gcs_commands.ActorRegister(
            {"actor_id": ACTOR, "class_id": b"c", "name": "a", "namespace": "n"}
        )
    )
    assert run(gcs_commands.NameRelease("n", "a", FOREIGN)) is False
    assert run(gcs_commands.NameRelease("n", "a", ACTOR)) is True
    assert run(claim("n", "a", FOREIGN)) is None
    assert run(claim("n", "a", FOREIGN)) is None
    assert run(claim("n", "a", bytes(16))) == FOREIGN
    run(gcs_commands.ActorUpdate(ACTOR, {"state": "dead"}))
    assert run(gcs_commands.NameLookup("n", "a")) == FOREIGN
    assert run(gcs_commands.NameList("n", limit=10, after=b"")) == [[["n", "a", FOREIGN]], None]
    assert run(gcs_commands.NameList("m", limit=10, after=b"")) == [[], None]


def test_a_listing_continues_after_the_previous_page(run):
    ids = [DRIVER + number.to_bytes(8, "big") for number in range(7)]
    for number, actor_id in enumerate(ids):
        state = "alive" if number % 2 else "pending"
        run(gcs_commands.ActorRegister({"actor_id": actor_id, "class_id": b"c", "state": state}))
    found, after = [], b""
    while after is not None:
        records, after = run(gcs_commands.ActorList("alive", None, limit=2, after=after))
        found += [ActorRecord.unpack(record).actor_id for record in records]
    assert found == ids[1::2]


# ------------------------------------------------------------------------ functions, jobs, tables


@pytest.fixture
def short_chunks():
    with shrunk({"brokers.gcs.commands.CHUNK_BYTES_MAX": 4}):
        yield


def test_a_function_exists_once_all_chunks_are_stored_and_is_then_immutable(
    run, store, short_chunks
):
    code = b"abcdefghij"
    name = code_hash(code)
    with pytest.raises(GcsError, match="chunk 1"):
        run(gcs_commands.FunctionPut(name, 10, b"abcd"))
    assert run(gcs_commands.FunctionChunk(name, 1, b"xxxx")) is True
    assert run(gcs_commands.FunctionChunk(name, 2, b"ij")) is True
    with pytest.raises(GcsError, match="hash"):
        run(gcs_commands.FunctionPut(name, 10, b"abcd"))
    assert run(gcs_commands.FunctionChunk(name, 1, b"efgh")) is True
    assert run(gcs_commands.FunctionChunk(name, 7, b"zz")) is True
    assert run(gcs_commands.FunctionGet(name, 0)) is None
    assert run(gcs_commands.FunctionPut(name, 10, b"abcd")) is True
    assert run(gcs_commands.FunctionPut(name, 10, b"abcd")) is False
    assert run(gcs_commands.FunctionChunk(name, 1, b"evil")) is False
    assert run(gcs_commands.FunctionChunk(name, 9, b"evil")) is False
    assert [run(gcs_commands.FunctionGet(name, index))[1] for index in range(3)] == [
        b"abcd",
        b"efgh",
        b"ij",
    ]
    assert read_function(store, name) == code
    with pytest.raises(GcsError, match="no chunk 3"):
        run(gcs_commands.FunctionGet(name, 3))


def test_nodes_and_jobs_are_listed_page_by_page(run):
    for number in range(3):
        run(gcs_commands.Join(b"node%04d" % number, *GOOD["JOIN"][1:]))
        run(gcs_commands.JobStart({"job_id": b"jobs%04d" % number}))
    for name, record in (("NODE_LIST", NodeRecord), ("JOB_LIST", JobRecord)):
        first, after = run(COMMANDS[name](limit=2, after=b""))
        rest, end = run(COMMANDS[name](limit=2, after=after))
        assert end is None
        assert [record.unpack(one).pack() for one in (*first, *rest)] == [*first, *rest]
        assert (len(first), len(rest)) == (2, 1)


def test_a_job_keeps_its_first_final_state(run):
    assert run(gcs_commands.JobStart({"job_id": DRIVER})) is True
    assert run(gcs_commands.JobStart({"job_id": DRIVER})) is False
    assert run(gcs_commands.JobFinish(DRIVER, "failed", 2.0, "x", None)) == "failed"
    assert run(gcs_commands.JobFinish(DRIVER, "succeeded", 3.0, "y", None)) == "failed"
    ((packed,), _after) = run(gcs_commands.JobList(limit=10, after=b""))
    ended = JobRecord.unpack(packed)
    assert (ended.state, ended.ended_at, ended.message) == ("failed", 2.0, "x")
    with pytest.raises(GcsError, match="not known"):
        run(gcs_commands.JobFinish(b"nobody!!", "failed", 2.0, "x", None))
    with pytest.raises(RemoteProtocolError, match="state"):
        check_command(gcs_commands.JobFinish(DRIVER, "running", 2.0, "", None))


def test_keys_and_values(run):
    assert run(gcs_commands.KvPut("n", b"k", b"1", False)) is True
    assert run(gcs_commands.KvPut("n", b"k", b"2", False)) is False
    assert run(gcs_commands.KvGet("n", b"k")) == b"1"
    assert run(gcs_commands.KvPut("n", b"k", b"2", True)) is False
    assert run(gcs_commands.KvGet("n", b"k")) == b"2"
    assert run(gcs_commands.KvExists("m", b"k")) is False
    run(gcs_commands.KvPut("n", b"k2", b"", True))
    run(gcs_commands.KvPut("n2", b"k3", b"", True))
    assert run(gcs_commands.KvKeys("n", b"k", limit=1, after=b"")) == [[b"k"], b"k"]
    assert run(gcs_commands.KvKeys("n", b"k", limit=1, after=b"k")) == [[b"k2"], None]
    assert run(gcs_commands.KvDelete("n", b"k")) is True
    assert run(gcs_commands.KvDelete("n", b"k")) is False
    with pytest.raises(GcsError, match="zero character"):
        run(gcs_commands.KvPut("a\0b", b"k", b"", True))


def test_the_empty_key_does_not_restart_pagination(run):
    run(gcs_commands.KvPut("n", b"", bytes(rules.REPLY_BYTES_MAX), True))
    run(gcs_commands.KvPut("n", b"a", b"", True))
    run(gcs_commands.KvPut("n", b"b", b"", True))
    assert run(gcs_commands.KvKeys("n", b"", limit=10, after=b"")) == [[b"", b"a", b"b"], None]


@pytest.mark.reaches("brokers.gcs.apply.REPLY_BYTES_MAX", 100)
def test_a_page_respects_the_byte_limit_but_has_at_least_one_row(run):
    for number in range(4):
        run(gcs_commands.KvPut("", b"%d" % number, b"v" * 60 * (1 + number), True))
    after, sizes = b"", []
    while True:
        _, rows, more = run(gcs_commands.Range("kv", b"", 10, after))
        sizes.append(len(rows))
        if not more:
            break
        after = rows[-1][0]
    assert sizes == [1, 1, 1, 1]


@pytest.mark.parametrize(
    ("how", "operand", "holds_when_missing", "holds_for_entry"),
    [
        ("exists", None, False, True),
        ("missing", None, True, False),
        ("value", b"1", False, True),
        ("value", b"2", False, False),
        ("revision", 0, True, False),
        ("revision", 1, False, True),
        ("revision", 2, False, False),
    ],
)
def test_each_comparison_evaluates_correctly_for_missing_and_present_keys(
    run, how, operand, holds_when_missing, holds_for_entry
):
    run(gcs_commands.Transact([], [["put", "kv", b"a", b"1"]], []))
    for key, expected in ((b"missing", holds_when_missing), (b"a", holds_for_entry)):
        assert run(gcs_commands.Transact([["kv", key, how, operand]], [], []))[0] is expected


def test_one_failed_comparison_runs_only_the_failure_branch(run):
    run(gcs_commands.Transact([], [["put", "kv", b"a", b"1"]], []))
    compare = [["kv", b"a", "exists", None], ["kv", b"b", "exists", None]]
    second = [["put", "kv", b"c", b"second"], ["get", "kv", b"a"]]
    found = run(gcs_commands.Transact(compare, [["put", "kv", b"a", b"first"]], second))
    assert found == [False, [[b"1", 1, 1]]]
    assert run(gcs_commands.Get("kv", b"a"))[0] == b"1"
    assert run(gcs_commands.Get("kv", b"c")) == [b"second", 2, 2]


@pytest.mark.parametrize(("how", "operand"), [("exists", b""), ("value", None), ("revision", b"1")])
def test_a_comparison_rejects_an_invalid_operand(run, how, operand):
    rival = ["kv", b"a", "exists", None]  # This comparison fails first.
    with pytest.raises(GcsError, match="comparison"):
        run(gcs_commands.Transact([rival, ["kv", b"k", how, operand]], [], []))


def test_an_unknown_comparison_is_rejected():
    with pytest.raises(RemoteProtocolError, match="compare"):
        check_command(gcs_commands.Transact([["kv", b"k", "larger", 1]], [], []))


def test_a_transaction_cannot_write_a_key_twice(run):
    twice = [["put", "kv", b"k", b"1"], ["delete", "kv", b"k"]]
    for branches in ((twice, []), ([], twice)):
        with pytest.raises(GcsError, match="one key twice"):
            run(gcs_commands.Transact([], *branches))
    run(gcs_commands.Transact([], [["put", "kv", b"k", b"1"], ["delete", "groups", b"k"]], []))


def test_the_size_of_a_transaction_is_bounded():
    puts = [["put", "kv", b"%d" % index, b""] for index in range(4097)]
    check_command(gcs_commands.Transact([], puts[:4096], []))
    with pytest.raises(RemoteProtocolError, match="success"):
        check_command(gcs_commands.Transact([], puts, []))


def test_a_transaction_runs_one_branch_atomically(run):
    missing = [["kv", b"k", "missing", None]]
    put = [["put", "kv", b"k", b"1"], ["put", "groups", b"g", b"2"]]
    seen = [["get", "kv", b"k"], ["get", "kv", b"none"]]
    assert run(gcs_commands.Transact(missing, put, seen)) == [True, []]
    assert run(gcs_commands.Transact(missing, put, seen)) == [False, [[b"1", 1, 1], None]]
    revision = [["kv", b"k", "revision", 1]]
    assert run(gcs_commands.Transact(revision, [["delete", "kv", b"k"]], []))[0] is True
    assert run(gcs_commands.Get("kv", b"k")) is None
    assert run(gcs_commands.Get("groups", b"g")) == [b"2", 1, 1]
    with pytest.raises(GcsError, match="one key twice"):
        run(gcs_commands.Transact([], [put[0], put[0]], []))
    with pytest.raises(GcsError, match="comparison"):
        run(gcs_commands.Transact([["kv", b"k", "value", 7]], [], []))


@pytest.mark.reaches("brokers.gcs.apply.REPLY_BYTES_MAX", 100)
def test_a_transaction_with_an_oversized_reply_is_rejected(run):
    run(gcs_commands.KvPut("", b"k", b"v" * 200, True))
    with pytest.raises(GcsError, match="read large values with GET"):
        run(gcs_commands.Transact([], [["get", "kv", b"\0k"], ["put", "kv", b"x", b""]], []))
    assert run(gcs_commands.Get("kv", b"x")) is None


def test_a_job_record_of_schema_1_has_no_exit_code() -> None:
    stored = b"\x9a\x01\xc4\x01j\xc4\x01j\x07\xa4a.py\xa1n\x05\x09\xa6failed\xa3why"
    job = JobRecord.unpack(stored)
    assert (job.state, job.message, job.exit_code, job.parent_job) == ("failed", "why", None, "")


@pytest.mark.reaches("brokers.gcs.commands._OPTIONS_BYTES_MAX", 10)
def test_an_update_with_oversized_options_is_refused():
    update = gcs_commands.ActorUpdate(ACTOR, {"options": {"name": "x" * 10}})
    with pytest.raises(RemoteProtocolError, match="larger than 10 bytes"):
        gcs_commands.decode_command(encode(update))
