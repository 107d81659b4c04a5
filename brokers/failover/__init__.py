"""Recovery from the death of another node.

Files (P = pure state machine, S = does I/O):

    object_recovery.py  S  which task made an object, and that it runs again
    actor_adoption.py   S  living actors of dead homes, which go on under the successor
    actors.py           S  the actors of dead homes, for their successor
    lineage.py          S  the tasks behind the objects of dead homes, for their successor
"""
