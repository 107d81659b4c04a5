"""The autoscaler, which starts and drains nodes as the cluster's work changes.

It is a process beside one node. Twice a second it polls all nodes, passes their reports to a state
machine, and carries out the commands. Its only lasting state is in the GCS, so it may be killed at
any moment. See docs/internals/autoscaling.md.

    backlog.py    Estimates how many queued tasks are worth new nodes.
    packing.py    Packs the demand into nodes and node types.
    policy.py     The state machine that decides on launches and drains.
    config.py     Reads the node types from options or a file.
    providers.py  Starts and stops nodes: locally, through Slurm, or with the user's commands.
    sbatch_options.py  Combines the user's options for sbatch with a node's resources.
    launcher.py   Runs the providers in threads, and gives each launch its keys.
    ledger.py     The lock and the record of each launch, in the GCS.
    monitor.py    The main loop.
    metrics.py    The metrics for Prometheus.
    sdk.py        request_resources(), at Ray's import path.
"""

from zray.autoscaler import sdk as sdk
