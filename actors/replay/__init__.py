"""Recovers an actor from its journal by deterministic replay.

Files (P = pure state machine, S = does I/O):

    context_switch.py      S  actors with journals that share a worker: which of them runs
    rng_state.py           S  the random numbers of each
    recovery.py            S  assembles these parts and restores an actor after a restart
    journaled_executor.py  S  logs, executes and commits each call
    call_log.py            S  writes calls to the journal before they run
    determinants.py        S  records and replays nondeterministic values
    interactions.py        S  detects calls that replay cannot repeat
    checkpointer.py        S  decides when to checkpoint; writes and loads checkpoints
    reply_log.py           S  retains replies until a crash can no longer lose them
    reference_pins.py      S  pins the objects that the journal refers to
    stepper.py             S  the same one by one, for people
    replayer.py            S  runs what its journal says once more
    output_commit.py       S  replies that wait until another node knows what they say
    idempotency_keys.py    P  who makes a call that may be made again
    idempotent_calls.py    S  calls of this worker to actors that know them again
    dedup_table.py         P  what such an actor knows of calls that may come again
    deduplication.py       S  answers those that have come before
    pending_refs.py        S  what its state awaits when its worker dies, begun again
    checkpoint.py          S  what an instance has in it, as bytes
    recorded_clocks.py     S  what the system has told a call, told again
"""
