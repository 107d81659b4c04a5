"""The dispatch tables between a node's messages, its state machines and their commands.

These modules hold the logic that spans several packages.

Files (P = pure state machine, S = does I/O):
    process_rpc.py       S  handles the RPCs that processes send on their unix streams
    process_messages.py  S  handles the messages that processes send to the node's inbox
    refusals.py          S  fails what a process waits for if its message is refused
    spillback.py         S  sends and receives the messages of spillback
    commands.py          S  carries out the commands of the state machines
    process_death.py     S  cleans up after a dead process or an ended job
    job_cancellation.py  S  ends the driver of a cancelled job
    consumer_probes.py   S  tells a stalled generator that its consumer has died
    liveness.py          S  tells a worker which of its callers are gone for good
    handover.py          S  takes over the unanswered calls of exiting processes
    preloading.py        S  starts the templates of `preload`, and handles their reports
    fate_sharing.py      S  ends the work of a detached actor when that actor dies
    placement_groups.py  S  serves the requests about placement groups, and ends their work
    journaled_names.py   S  creations, lookups and deletions of names that have a journal
    code_collector.py    S  deletes the code that nothing needs, by mark and sweep
    code_holders.py      S  that cycle's mark phase: finds the code that a node still needs
"""
