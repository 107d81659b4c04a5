"""Recovers an actor from its journal by deterministic replay. Start with recovery.py.

Files (P = pure state machine, S = does I/O):
    recovery.py            S  assembles these parts and restores an actor after a restart
    journaled_executor.py  S  logs, executes and commits each call
    call_log.py            S  writes calls to the journal before they run
    replayer.py            S  reruns the logged calls and checks their results
    stepper.py             S  replays a journal call by call, for `zray-node replay`
    checkpointer.py        S  decides when to checkpoint; writes and loads checkpoints
    checkpoint.py          S  serializes an instance and the RNG state
    checksums.py           P  the checksums of results, which detect divergence
    determinants.py        S  records and replays nondeterministic values
    recorded_clocks.py     S  routes the clocks and os.urandom() through the determinant log
    interactions.py        S  detects calls that replay cannot repeat
    reply_log.py           S  retains replies until a crash can no longer lose them
    output_commit.py       S  withholds replies until another node has the journal
    reference_pins.py      S  pins the objects that the journal refers to
    pending_refs.py        S  resubmits the pending tasks that a checkpoint refers to
    idempotency_keys.py    P  assigns keys that stay the same when a caller is retried
    idempotent_calls.py    S  attaches those keys to this worker's outgoing calls
    dedup_table.py         P  the outcomes of keyed calls, for call deduplication
    deduplication.py       S  answers repeated calls from that table
    context_switch.py      S  switches between the journaled actors of a shared worker
    rng_state.py           S  gives each of those actors its own RNG state
"""
