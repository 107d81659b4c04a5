"""The client session: what a driver or worker has asked for and what it knows.

What    Pure machines that share one Outbox and one table of outcomes:
        outbox.py (what is to be sent), references.py (who in this process refers to what),
        tasks.py (submitted, sent again), dependency_resolver.py (what waits for its arguments),
        batches.py (in which tasks travel), worker_leases.py (workers that are called directly),
        ready_tasks.py (those whose arguments have come),
        actors.py (calls in order, incarnations), routes.py (what is known of one actor),
        watch.py (what somebody waits for of many),
        streams.py (generators), session.py (the door: one rule per message),
        unheard.py (errors that somebody waits for, or nobody),
        account.py (what waits for what, for people).
Never   opens a socket, reads a clock, starts a thread, pickles.
"""
