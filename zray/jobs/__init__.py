"""Detached jobs: programs whose driver runs on a node, and outlives the terminal that sent it.

As in Ray, a job's *supervisor* is a detached actor that runs the driver as a subprocess. A retry is
a restart of that actor, so it inherits the failover and the fencing of actors. The job's record and
output are in the GCS, where they outlive the node. If no live node knows the actor any more, as
after a reboot, a new supervisor is created from the record (brokers/failover/lost_jobs.py).

    __main__.py    Restarts lost jobs for a node.
    driver_env.py  Applies a job's runtime_env to its driver, detached or not.
    submission.py  Uploads the working directory and creates the supervisor.
    supervisor.py  The actor that runs the driver.
    table.py       Reads and writes the records and the output.
"""
