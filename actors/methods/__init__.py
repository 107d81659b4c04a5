"""Executes actor methods.

Start with mailbox.py, the state machine that decides when a call starts. dispatcher.py is its I/O
layer, and call_executor.py runs a call: in the dequeuing thread, in a thread of thread_pool.py, or
on the loop of event_loop.py. serial_loop.py lets the dequeuing thread run the async methods of a
journaled actor. actor_executor.py creates and ends the actors, and upgrade.py changes their code.
"""
