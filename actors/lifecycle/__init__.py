"""Creates, upgrades and ends actors of every kind. Start with actor_executor.py.

This package connects methods/, recovery/ and keyed/.

Files:
    actor_executor.py      creates and ends actors, and chooses where their methods run
    dead_callers.py        drops what is kept for callers that are gone for good
    upgrade.py             the worker's side of zray.upgrade() and of other reloads
    planned_stop.py        holds the queued calls before a move or the node's stop
    last_saves.py          then has the actors stop their background work
    one_way_work.py        waits for the tasks whose references an actor has dropped
    stops.py               stops the background work of a serial actor, and saves it
    init_rerun.py          runs __init__ again without a change of the state
    state_transfer.py      the checkpoint with which an actor without a journal moves
"""
