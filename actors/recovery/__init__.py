"""Recovers an actor from its journal. Start with recovery.py.

replay/ has the parts that only deterministic replay needs.

Files (P = pure state machine, S = does I/O):
    recovery.py            S  the interface of an actor's journal to its worker
    components.py          S  opens the journal and assembles the parts below
    commits.py             P  the commit protocol: no reply leaves before its commit
    commit_watchdog.py     S  commits the finished calls while a later one blocks
    blocking_advice.py     S  warns if a method lacks `may_block=False`, or has it wrongly
    blocking_analysis.py   S  finds the calls that cannot block, and so need no watchdog
    state_store.py         P  the steps of a commit that differ between an instance and a shard
    migrator.py            S  converts a journal of release 0.2
    call_log.py            S  writes calls to the journal before they run
    restore.py             S  creates, restarts or resumes an actor
    code_selection.py      S  selects the code with which an incarnation recovers
    captured_values.py     P  a checksum of the global variables in a class's pickle
    journaled_executor.py  S  logs and executes each call of a single actor
    attempts.py            P  what the attempts of an unfinished call have read and sent
    attempt_log.py         S  journals those attempts, and fails poison calls
    step_table.py          P  matches the steps of a call with those of its earlier attempts
    steps.py               S  runs those steps, and journals their outcomes
    step_generators.py     S  the generator through which a method gets the items of a step
    step_values.py         P  the inputs of a step, and the attributes that its code names
    step_changes.py        P  notices that a step has changed its actor or its inputs
    value_types.py         P  decides which objects are values, whose identity does not matter
    step_objects.py        P  tells apart the objects of steps with equal fingerprints
    step_outcomes.py       P  the stored result or exception of a step
    step_parts.py          P  finds the parts that an outcome shares with the state or the inputs
    actor_steps.py         S  writes the steps of a single actor to its journal
    checksums.py           P  the checksums of results, which detect divergence
    output_checksums.py    S  the fingerprints of one attempt's calls and items
    passed_refs.py         S  compares the values of the references that attempts pass on
    checkpointer.py        S  writes checkpoints: the I/O layer of commits.py
    ledger.py              S  the pending calls, timers and objects that checkpoints log once
    arrivals.py            S  reports the outcomes that those wait for
    last_checkpoint.py     P  recognizes calls that have changed nothing, and need no checkpoint
    rng_state.py           S  saves, loads and switches the global random generators
    recorded_clocks.py     S  routes the clocks and os.urandom() through the determinant log
    interactions.py        S  detects calls that replay cannot repeat
    reply_log.py           S  retains replies until a crash can no longer lose them
    output_commit.py       S  delays outputs until the disk and the replica have the journal
    durability.py          S  opens, locks and syncs the journal of a durable actor
    fencing.py             S  keeps the fencing token growing across resumes
    reference_pins.py      S  takes over arguments, and pins the objects of the journal
    object_archive.py      S  copies code and objects into the journal
    pending_refs.py        S  resubmits the tasks and calls that were pending at a checkpoint
    subscriptions.py          the subscriptions of a single actor, as records of its journal
    timer_table.py         S  the timers of the actor, as a part of its state
    timer_senders.py       S  holds back a kept timer while its sender may make the call
    sent_calls.py          P  the outgoing calls that must take effect exactly once
    outgoing_calls.py      S  journals those calls and their answers
    idempotency_keys.py    P  assigns idempotency keys, which outlast a caller's retry
    idempotent_calls.py    S  attaches those to this worker's outgoing calls
    ancestor_receipts.py   S  finds out when no retry can submit a finished child task again
    dedup_table.py         P  the outcomes of calls with idempotency keys
    call_matching.py       P  matches the calls of a retried task by their fingerprints
    deduplication.py       S  answers repeated calls from that table
    cancellation.py        S  keeps cancellations and deadlines from the outgoing calls
    context_switch.py      S  switches between the journaled actors of a shared worker
"""
