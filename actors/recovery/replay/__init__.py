"""Deterministic replay: logs the inputs of an actor's calls, and runs those again after a crash.

Files (P = pure state machine, S = does I/O):
    determinants.py     S  records and replays nondeterministic values
    interaction_log.py  S  records and replays put, get, wait and actor calls
    replayer.py         S  reruns the logged calls and checks their results
    hook_runner.py      S  runs __zray_start__ without letting it disturb a replay
    stepper.py          S  replays a journal call by call, for `zray-node replay`
"""
