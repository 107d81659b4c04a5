"""The client session: what a driver or worker has asked for and what it knows.

What    Pure machines that share one Outbox and one table of outcomes:
        outbox.py (what is to be sent), references.py (who in this process refers to what),
        tasks.py (submitted, sent again), held.py (what waits for its arguments),
        batches.py (in which tasks travel), leases.py (workers that are called directly),
        rounds.py (and share a round of tasks),
        ready_tasks.py (those whose arguments have come),
        lingering.py (those that wait a moment for the refs inside of theirs),
        actors.py (calls in order, incarnations), routes.py (what is known of one actor),
        shared_argument.py (what thousands of calls take in the same place),
        watch.py (what somebody waits for of many),
        streams.py (generators), session.py (the door: one rule per message),
        unheard.py (errors that somebody waits for, or nobody),
        account.py (what waits for what, for people).
Never   opens a socket, reads a clock, starts a thread, pickles.
"""
