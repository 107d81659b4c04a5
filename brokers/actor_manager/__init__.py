"""Actors: on which worker each lives, until when, and what its callers are told.

What    The home of an actor, the node of the driver that made it, decides where it lives and
        whether it lives again. Hosts run it under a lease, so that no two copies run at once.
Never   carries a call: callers speak to the actor's worker (zray/session/actor_submitter.py).

Files (P = pure state machine, S = does I/O):

    manager.py              P  placement, lives, the budget of restarts (who has a name: gcs/rules.
    recent_names.py         P  the latest named actors, to explain a failed lookup
    shared_workers.py       P  workers that many actors share
    termination.py          P  who waits for the end of an actor that is under way
    death_notices.py        S  what callers are told of an actor's end, and when
    remote_actors.py        S  an actor whose home is another node: asked there
    subscriptions.py        S  who of this node watches such an actor, and what it is told
    leases.py               P  until when actors may run where they are
    fencing.py              P  what waits until a host out of reach has certainly stopped
    journal_replication.py  S  journals of actors that live here, and their copies elsewhere
    journal_gc.py           P  removes the journals that outlived their actors
    spec_replication.py     P  actors that outlive their home: what its successor needs of each
    lease_enforcement.py    S  puts these two to work: their messages, and the table that the zygot
"""
