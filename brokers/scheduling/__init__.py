"""The scheduler: decides which worker runs each task, on this node or on another.

Start with scheduler.py, which explains the design. The other modules are parts of the scheduler and
share its SchedulerState. Only the scheduler itself dispatches tasks: a part that has freed a worker
or resources calls the `schedule` callback that it was given. No module here reads a task's
arguments.

Files (P = pure state machine, S = does I/O):
    scheduler.py           P  the local scheduler: dispatches tasks and manages the worker pool
    types.py               P  scheduling keys, task ranges, worker state, and the commands
    queues.py              P  the task queues, one per scheduling key
    shortlist.py           P  the few keys that a pass tries, if there are thousands
    pipelining.py          P  the window of tasks that each worker gets
    state.py               P  the workers, queues and resources that all parts share
    fair_share.py          P  the rule that hands out resources: dominant resource fairness
    claims.py              P  presents all waiting work to that rule, and records its result
    epochs.py              P  bounds the wait of an actor for the tasks that it would shut out
    holders.py             P  each job's share, and the resources that will become free
    kept_grants.py         P  keeps the resources of a crashed actor for its restart
    worker_requests.py     P  assigns whole workers to actors and to other nodes
    admission.py           P  admission control, and overcommit for recovery work
    feasibility.py         P  whether work may run on this node, or fits on another
    group_states.py        P  which placement groups exist, and which have been removed
    retries.py             P  retries or fails the tasks of a dead worker
    load_failures.py       P  moves tasks that a node cannot load to other nodes
    auto_resources.py      P  automatic sizing for memory="auto" and num_cpus="auto"
    oom_policy.py          P  holds tasks back and kills workers under memory pressure
    work_stealing.py       P  takes unstarted tasks away from stuck workers
    speculation.py         P  speculative execution of stragglers
    task_durations.py      P  measures task durations, to detect stragglers
    bundle_affinity.py     P  steers an actor to the node of its smallest fitting bundle
    exiting_workers.py     P  reserves a worker's devices until all its processes have ended
    slow_workers.py        P  backs off from slow workers
    worker_leases.py       P  leases workers to clients, which then send tasks directly
    spillback.py           P  spillback, requester side: obtains workers from other nodes
    remote_grants.py       P  spillback, grantor side: leases workers to other nodes
    orphans.py             P  keeps actor workers alive while their owner node fails over
    idle_offers.py         P  offers idle workers to overloaded nodes
"""
