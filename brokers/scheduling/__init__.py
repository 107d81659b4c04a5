"""Tasks: which worker runs what, here or on another node.

What    The scheduler queues tasks by what they need, hands them to workers in ranges, and keeps
        account of each until it has ended. Where others are quicker it borrows their workers.
Never   reads a task's arguments; knows a socket, but for spillback_handlers.py.

Each part is made from the books and what else it names. Only the scheduler hands out work: a part
that has made room for some calls `pump`, which it was given.

Files (P = pure state machine, S = does I/O):

    scheduler.py           P  who gets a worker, and when: credit, retries, reports
    types.py               P  what the scheduler is told, what it keeps, what it commands
    queues.py              P  what waits for a worker, by shape
    state.py               P  workers, queues, resources: what all parts below share, its counts
    worker_requests.py     P  workers for actors and other nodes: who gets one
    admission.py           P  what is free, and what those who wait leave to tasks that were lost
    feasibility.py         P  may it run here, and is there room elsewhere
    group_states.py        P  which placement groups the scheduler may wait for, and which are gone
    retries.py             P  what becomes of a dead worker's tasks
    auto_resources.py      P  tasks and actors that get what their kind has used
    oom_policy.py          P  when memory runs short: who waits, and who is stopped
    work_stealing.py       P  work taken back from workers that do not get to it
    speculation.py         P  tasks that run a second time, since the first run takes too long
    task_durations.py      P  how long tasks take, and whether those that run use their CPU
    exiting_workers.py     P  GPUs of workers that are to end, until their processes have
    slow_workers.py        P  slow workers, which get nothing for a while
    worker_leases.py       P  workers that clients call directly while they work synchronously
    spillback.py           P  when a task goes to another node, and whose worker it gets
    remote_grants.py       P  workers of this node that work for others
    orphans.py             P  such workers whose actors have lost their home
    idle_offers.py         P  an idle node tells one that waits
    spillback_handlers.py  S  workers lent and borrowed, as messages
"""
