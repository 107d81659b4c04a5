"""The command zray-node, also as `python -m zray.cli` (__main__.py).

What    One file says what can be typed; the others do it, each imported when its command runs.
Never   is imported by what runs tasks: typer and its colours are for people at a terminal.

    commands.py          what can be typed, its help, and its exit codes
    exit_codes.py          what it says when one fails, and the exit code
    options.py           what several of them take
    help_format.py        how --help looks
    nodes.py             start, stop, run
    join.py           what a node among others needs: keys, an address, how the next one joins
    listing.py           rows of the state API as a table
    dashboard.py              the page in a browser (zray/dashboard)
    status.py  status.py  logs.py  bench.py  drain.py  keys.py  gateway.py  replay.py  debug.py
    gcs.py               which nodes share the cluster's tables
    backup.py        these tables as a file, and a new cluster of what is left of an old one
    restore.py       what a cluster begins with that has the tables of another one
    launch.py            the commands of these names
    lineage.py           asks how an object came to be
    lineage_graph.py     puts the answers together; lineage_text.py and lineage_svg.py show it
    doctor.py            what `doctor` checks: this machine
    doctor_network.py    beyond it: ports, keys, other nodes
    doctor_checks.py   what it makes of what it has found
    cleanup.py         what dead nodes have left, which it may remove
"""

from zray.cli.commands import main as main
