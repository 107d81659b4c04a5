"""The shards behind zray.KeyedActors. Start with shard_executor.py.

Files (P = pure state machine, S = does I/O):
    shard_executor.py  S  routes calls to the mailboxes of keys, and starts their turns
    run_queue.py       S  the active keys, their turns, and the keys that may run next
    running_turn.py    S  reports a turn through the executor interface
    blame.py           S  records which call the next crash counts against
    turn.py            S  the records of an active key and of its running call
    turn_runner.py     S  runs one call of a key, and commits or undoes its effects
    turn_steps.py      S  writes the steps of a turn to its rows
    turn_hooks.py      S  intercepts the calls, timers and clocks of the running turn
    turn_waits.py      S  blocks or suspends a turn that waits
    interleaving.py    P  decides which keys may run meanwhile
    key_random.py      S  gives each key its own global random generators
    pauses.py          S  holds back calls for the next two
    drain.py           P  decides when the shard may change its code
    suspects.py        P  finds a waiting call that keeps killing the shard
    key_methods.py     S  resolves the methods of the user's class
    activations.py     S  loads, saves and evicts the instances of keys
    key_stops.py       S  gives the keys their last turns
    items.py           S  writes the rows of stored collections
    item_reader.py     S  reads those rows
    undo_log.py        P  keeps their old versions for read-only methods
    requests.py        S  the rows of answers to request ids
    deletions.py       S  deletes expired answers and dropped collections in slices
    open_calls.py      S  the rows of unfinished calls
    timers.py          S  the rows of timers
    fences.py          P  keeps calls without a turn behind the earlier turns
    tick_window.py     P  lets due timers enter at the rate at which they finish
    subscriptions.py   S  the rows of subscriptions to topics, and their index in the GCS
    stored_refs.py     S  keeps alive the objects that rows refer to
    wait_graph.py      P  finds cycles of keys that wait for each other
    fibers.py          S  suspends a turn that waits
    hub.py             S  callbacks in the worker's main loop
    shard.py           S  the actor class of a shard
    shard_store.py     S  its state: a table of rows
    recent_rows.py     P  the rows that the database or the journal lacks
    database.py        S  the LMDB file with the older rows
"""
