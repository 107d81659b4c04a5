"""The actor and task runtime inside a worker process, imported as zray.actors.

What    Everything that runs user code: it takes calls in order, runs them, sends results back.
Never   imports zray.brokers, decides where something runs, allocates shared memory.
Spec    docs/explanation/architecture.md.

Map (P = pure machine: events in, commands out; S = shell: sockets, files, processes)

    __main__.py      S  argument parsing; starts the zygote
    zygote.py        S  has imported everything and made no socket; forks a worker in 2 ms
    beginning.py     S  how a worker begins: in a fork of it, or in an interpreter of its own
    around.py        S  what a worker has around it by its runtime_env
    packages.py      S  environments of packages, each made once on a machine
    folders.py       S  folders of files, each unpacked once on a node
    guards.py        S  stops workers whose lease is over, as when their node is cut off
    descendants.py   S  ends what the tasks of a dead worker have started
    host.py          S  one per worker: the loop, what arrives, what the node asks
    workplace.py     S  where actors live, as their runners see it: runtime, queue, ways out
    worker.py        S  a worker process as such a place: its code, its environment, its end
    service.py       S  a foreign program as the place of its own actors
    absent_arguments.py  S  calls whose arguments are elsewhere, in a program that must not wait
    work.py          P  the queue: ranges of tasks, calls, actors to start and to end
    task_runner.py   S  tasks, in the main thread
    task_calls.py    S  one task: arguments, the call, retries, outcomes
    steps.py         P  items of a range that were claimed together, and how far they go
    surroundings.py  S  undoes what a task has changed of its process
    devices.py       S  which GPUs and other devices user code sees
    math_threads.py  S  how many threads numpy and torch compute with
    forked.py        S  ends a copy of the worker that comes back out of a task
    interrupts.py    S  KeyboardInterrupt in a cancelled task, and nowhere else
    long_tasks.py    S  what lies behind a long task of a lease holder goes back
    actor_runner.py  S  actors: birth, calls in order, cancels, the end
    call_runner.py   S  one call of an actor, in whichever thread, and its reply
    floor.py         S  actors with journals that share a worker: which of them runs
    chance.py        S  the random numbers of each
    recovery.py      S  brings an actor back as it was, by its journal
    stepping.py      S  the same one by one, for people
    replay.py        S  runs what its journal says once more
    kept_elsewhere.py  S  replies that wait until another node knows what they say
    marks.py       P  who makes a call that may be made again
    repeatable_calls.py  S  calls of this worker to actors that know them again
    known_calls.py   P  what such an actor knows of calls that may come again
    repeats.py       S  answers those that have come before
    unfinished.py    S  what its state awaits when its worker dies, begun again
    states.py        S  what an instance has in it, as bytes
    clocks.py        S  what the system has told a call, told again
    exits.py         S  sys.exit() in methods, though they may catch it
    lives.py         P  which life of an actor a call is meant for
    instance.py      P  one actor: its methods, and how many calls of a group run at once
    threads.py       S  methods of threaded actors
    event_loop.py    S  methods of async actors, and their worker's main loop
    group_loops.py   S  those of an async actor with concurrency groups: a loop for each
    streams.py       S  generators, with back-pressure
    paced_streams.py S  those of a program that must not wait for their consumers
    parts.py         S  the values of several returns, also of a generator that fails
    values.py        S  arguments in, outcomes out
    prefetch.py      S  arguments of tasks that wait, asked for ahead
    outbound.py      S  results that wait to be sent (how long: worker.py)
    answers.py       P  what callers on other nodes were answered, should a link have lost it
    events.py        S  what ran here past the node, on its way to the timeline
    tallies.py       S  sums of that by function, and what was raised
    usage.py         S  CPU time and memory of what runs long
    cpu_lending.py   S  whether what runs here waits, without a thread that says so
    running.py       S  what runs and waits here, for people who ask
    context.py       S  what runs now, per thread and coroutine
    printing.py      S  the names of tasks and actors before what they print
    breakpoints.py   S  breakpoint() waits for `zray-node debug`
    debugger.py      S  what it opens

User code that runs here may call zray.get and .remote: the client of its process is the host's.
"""

# A user's own folder "actors" must never meet this one, and loading one file under two
# names would give every class in it a twin that isinstance does not recognise.
if __name__ != "zray.actors":
    raise ImportError(f"import zray.actors, not {__name__}: this folder is part of zray")
