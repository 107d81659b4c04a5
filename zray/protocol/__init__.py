"""The lowest layer of zray: the ids, limits and message formats that all processes share.

No module of this package opens a socket, reads a clock or draws a random number.

    accelerators.py       The table of accelerator vendors, and the names of devices.
    arguments.py          The argument record of a task or an actor call.
    at_most_once.py       A dead worker's record of tasks that must not run twice.
    attempts.py           The ids that tell apart the stored results of a task's attempts.
    autoscaling.py        The records that the nodes and the autoscaler exchange.
    buffers.py            Byte strings that consist of several buffers.
    cancelled.py          The error of a cancelled task or call.
    code_ids.py           Finds the ids of stored code in pickles and texts.
    codec.py              The encoding, decoding and validation of messages.
    end_reasons.py        The reasons for which an actor ends.
    deadlines.py          The deadline of a task or call, between processes.
    detached_jobs.py      The record of a detached job.
    device_packing.py     Bin packing of fractions into single devices.
    events.py             The field names of events, and the decoding of event batches.
    fields.py             The constrained types of message fields.
    ids.py                The ids of nodes, processes, tasks, objects and actors.
    addresses.py          The lasting address of an actor.
    journal_records.py    The records from which lost actors are revived.
    knobs.py              Declares limits, and lets tests shrink them.
    known_classes.py      Bounds the task classes that a worker remembers.
    labels.py             Label selectors for nodes.
    limits.py             All limits, timeouts and sizes.
    link_batches.py       The messages that share one packet.
    link_fragments.py     Fragments and reassembles the messages that are too long.
    link_packets.py       The packets that carry peer messages.
    link_queue.py         Fair queueing of the messages that wait for a link.
    link_streams.py       The two ends of a resumable stream of such packets.
    log_lines.py          The prefixes of the lines that workers print.
    messages.py           The messages within a node.
    method_names.py       The method field of an actor call, and its decoded form.
    metrics.py            The wire format of user-defined metrics.
    outcome.py            The encoding of a result: a value, an error or a location.
    packing.py            Typed wrappers around msgpack.
    peer_messages.py      The table of messages between nodes.
    purposes.py           The purpose, and so the priority, of a request for an object.
    refusals.py           Reads from a refused message what its sender waits for.
    relay.py              Envelopes for messages between processes on different nodes.
    replicas.py           The names under which the replicas of a served name are registered.
    roles.py              The roles of cluster members.
    rows.py               The records inside messages.
    runtime_env.py        The encoding of a runtime_env as environment variables.
    sizes.py              The size check for values that users supply, and the truncation of texts.
    specs.py              The specs of remote functions, actors and methods.
    state_schema.py       The tables and columns of the state API.
    sweep.py              Amortizes the scans of large tables.
    transfer_messages.py  The messages of the chunked object transfer.
    units.py              Resource amounts as fixed-point integers.
    version.py            The releases of zray, and the protocol version in use.
    why_steps.py          The text of the steps of `why`.
"""
