"""The local host: its resources, and the files that a node keeps on it.

archives.py           Packs directories and modules into reproducible zip files.
backup_file.py        The file format of a GCS backup.
boot_clock.py         A monotonic clock that also runs during a suspend.
descendants.py        Traces processes to the worker that has started them.
disk_reserve.py       The free space that a node keeps for journals and the GCS.
fault_handler.py      Prints a process's stacks at a fatal signal.
fsync.py              Makes directory entries durable.
gitignore.py          Matches paths against gitignore patterns.
installation.py       Keeps running processes on their release if zray's files are replaced.
eager_imports.py      Keeps zray's own imports eager if a program makes all imports lazy.
interpreter.py        Tells whether zray knows the internals of this version of Python.
log_stream.py         Timestamped lines in node.log.
malloc_tuning.py      Makes malloc retain some freed memory for reuse, and release the rest.
node_directory.py     The ownership, lock and stale files of a node's directory.
node_port.py          Remembers a node's port across restarts.
node_release.py       Detects a running node of an incompatible release.
operating_system.py   Explains on other systems that zray needs Linux.
packages.py           Lists the versions of the installed packages.
paths.py              Names that are not UTF-8, the limit of socket paths, the place of journals.
requirements.py       Rewrites pip requirements so that they mean the same on every node.
accelerators.py       Detects a node's devices by the vendor table.
resources.py          Detects the CPUs, memory and GPUs that this process may use.
script_folder.py      Finds the running script's folder, and the source files of the user's modules.
seed_addresses.py     Caches the addresses of a cluster's voters.
slurm_allocation.py   Reads the resources that Slurm has allocated to the current job.
source_finder.py      The import hook that records the source of the user's modules.
state_directory.py    The persistent directory of a node that has no --dir.
stdlib_patches.py     The parts of the standard library that workers replace.
syscalls.py           System calls that a Python build may lack.
text_files.py         Decodes text files that were saved by Windows tools.
thread_excepthook.py  Exits the process when one of zray's threads crashes.
"""
