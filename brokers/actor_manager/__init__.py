"""The actor manager: places actors, restarts them, and tells callers where they are.

An actor's owner node, the node of the process that created it, decides where the actor runs and
whether it restarts. The executing node runs it under a lease, so two incarnations never run at
once. Start with manager.py and leases.py. Calls do not pass through this package: callers send them
to the actor's worker (zray/session/actor_submitter.py).

Files (P = pure state machine, S = does I/O):
    manager.py              P  the actor life cycle: placement, restarts and death
    restarts.py             P  the restart rate limit and exponential backoff
    recent_names.py         P  the latest named actors, to explain a failed lookup
    shared_workers.py       P  assigns actors with isolation="shared" to workers
    termination.py          P  defers replies until an actor's termination is complete
    kept_calls.py           P  delivers the calls of processes that have exited
    death_notices.py        S  the errors and notifications that callers get when an actor dies
    remote_actors.py        S  asks a remote actor's owner node whether the actor is alive
    subscriptions.py        S  relays the state of remote actors to local processes
    lasting_nodes.py        P  keeps the only journal of a durable actor off ephemeral nodes
    leases.py               P  the leases under which executing nodes run actors
    fencing.py              P  delays restarts until an unreachable worker has surely stopped
    lease_enforcement.py    S  the I/O layer of leases and fencing
    spec_replication.py     P  replicates actor specs to the successor, for failover
    quiescence.py           P  decides which calls may start while a planned stop waits
    planned_stops.py        S  lets running calls finish before a move or the node's stop
    shard_balancer.py       P  decides which shard moves to a node that has fewer
    shard_moves.py          S  the I/O layer of that rebalancing
"""
