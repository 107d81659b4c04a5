"""Applies a runtime_env and resource limits to a worker.

Files (P = pure state machine, S = does I/O):
    activation.py        S  applies env_vars, working_dir, py_modules and packages
    pip_environments.py  S  builds each virtual environment once per machine
    py_executable.py     S  probes the command of `py_executable`, and resolves its wrappers
    entry_script.py      S  the script that a new interpreter runs, as a probe or as a worker
    early_files.py       S  downloads archives before a worker has connected
    file_cache.py        S  unpacks each archive once per node, and evicts unused ones
    setup_output.py      P  truncates the output of a failed setup command
    script_copies.py     S  fetches the snapshots of a job's modules
    module_overlay.py    S  imports a job's modules from those snapshots
    preload.py           S  imports the modules of `preload`, and drops stale ones
    fork_safety.py       S  detects imports that prevent a fork, and reseeds generators after one
    getenv_watch.py      S  detects that native code or a subprocess has read a variable
    accelerators.py      S  sets the GPUs and other devices that user code can see
    thread_limits.py     S  limits the compute threads of numpy and torch
"""
