"""The client session: what a driver or worker has asked for and what it knows.

What    Pure machines that share one Outbox and one table of outcomes:
        outbox.py (what is to be sent), reference_counter.py (who in this process refers to what),
        task_submitter.py (submitted, sent again), dependency_resolver.py (what waits for its
        arguments), batches.py (in which tasks travel), worker_leases.py (workers that are called
        directly), ready_tasks.py (those whose arguments have come),
        actor_submitter.py (calls in order, incarnations), routes.py (what is known of one actor),
        wait_set.py (what somebody waits for of many),
        generators.py (generators), session.py (the door: one rule per message),
        unhandled_errors.py (errors that somebody waits for, or nobody),
        debug_state.py (what waits for what, for people).
Never   opens a socket, reads a clock, starts a thread, pickles.
"""
