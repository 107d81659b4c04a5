"""The floor of zray: names, numbers and messages that every process shares.

What    ids.py (who and which), messages.py (the table of messages on one node),
        messages.py (its part for who looks at a node), schema.py (what a row has),
        peer_messages.py (between nodes), peer_messages.py (its part for the GCS), schema.py (what a
        row has),
        authorization.py (of whom these may speak), relay.py (between processes of two nodes),
        transfer_messages.py (between bulk ports), roles.py (of keys),
        frames.py (messages to bytes and back), packing.py (msgpack, typed), outcome.py (what
        became of a task), cancelled.py (the error of one that was cancelled),
        arguments.py (the argument record), legacy_arguments.py (its older formats),
        specs.py (of tasks and actors), method_names.py (of actors),
        purposes.py (why
        an object is asked for), limits.py (every bound),
        sizes.py (the one check of what users give), validators.py (what a field may be),
        task_validators.py and peer_validators.py (the same of fields about work, and between
        nodes), runtime_env.py (what a process has around it), units.py (amounts of resources),
        labels.py (of nodes, and what selects by them),
        at_most_once.py (what a dead worker leaves word of),
        log_lines.py (lines of workers and who printed them),
        events.py (what events have), metrics.py (what users' own figures have),
        state_schema.py (what the state API can list), version.py (which one this is).
Never   opens a socket, reads a clock, draws a random number.
"""
