"""Executes actor methods.

Files (P = pure state machine, S = does I/O):

    actor_executor.py      S  actors: birth, calls in order, cancels, the end
    call_executor.py       S  one call of an actor, in whichever thread, and its reply
    exit_requests.py       S  sys.exit() in methods, though they may catch it
    incarnations.py        P  which life of an actor a call is meant for
    instance.py            P  one actor: its methods, and how many calls of a group run at once
    thread_pool.py         S  methods of threaded actors
    event_loop.py          S  methods of async actors, and their worker's main loop
    concurrency_groups.py  S  those of an async actor with concurrency groups: a loop for each
    reply_cache.py         P  what callers on other nodes were answered, should a link have lost it
"""
