"""The alias, which makes `import ray` load zray, so that libraries written for Ray run unchanged.

The alias is a small package named `ray` in path/. It is active in a process if that directory is on
sys.path. Workers inherit the driver's sys.path, so the entry also tells them to activate their own
copy of the alias. A worker serves only one job, so the alias never leaks into another job.

    import_hooks.py  redirects moved modules and explains missing ones, even without the alias
    activation.py  puts the alias on the import path of a driver, a worker and their subprocesses
    finder.py      resolves each module `ray.x` to `zray.x`, or to a module of shims
    shims.py       Ray's names that libraries use and that zray's core does not have
    variables.py   translates RAY_* environment variables into zray's settings
    command.py     the `ray` command, as a translation to `zray-node`
    __main__.py    the entry point of that command
    job_submission.py  JobSubmissionClient, on top of detached jobs
    addresses.py   finds the cluster for an address such as http://HOST:8265
    path/          the package `ray` and its metadata, which `zray-node alias install` copies
"""
