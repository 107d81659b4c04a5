"""The part of the corpus test that runs inside the user's program.

items.py    declares items and traits, and selects the cells that an item fits
results.py  describes results as text that two processes can compare
oracle.py   runs an item in plain Python
kinds.py    runs an item in each kind of task or actor, and disturbs it
driver.py   runs cells on zray, and measures their CPU time
server.py   answers pytest's requests as the oracle or as the driver
"""
