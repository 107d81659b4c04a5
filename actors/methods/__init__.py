"""Executes actor methods.

Files (P = pure state machine, S = does I/O):
    actor_executor.py      S  creates actors, orders and cancels their calls, and ends them
    call_executor.py       S  runs one call and sends its reply
    batch_window.py        S  holds the calls of a method with batch_size until they may run
    batches.py             P  turns those calls into one, and splits its result
    crashes.py             S  turns the exceptions that a RestartPolicy lists into crashes
    exit_requests.py       S  makes sys.exit() in a method end the actor even if it is caught
    incarnations.py        P  matches each call to an incarnation of its actor
    instance.py            P  one actor, with its methods and concurrency groups
    self_waits.py          S  refuses an actor's wait for a call to itself
    thread_pool.py         S  runs the methods of threaded actors
    event_loop.py          S  runs the methods of async actors
    concurrency_groups.py  S  one event loop for each concurrency group of an async actor
    reply_cache.py         P  resends replies that a broken peer link may have lost
    upgrade.py             S  moves a running actor to a new class
    versions.py            S  the class that an actor runs, with its fingerprints
"""
