"""The machine that a process of zray runs on.

What    What it offers, and where a node keeps its files there.
Never   talks to a node.

    resources.py          CPUs, memory and GPUs, as far as this process may use them
    node_directory.py  whose a node's directory is, who runs in it, what the dead have left there
    node_release.py    whether a running node is of an incompatible release
    log_stream.py      timestamped lines in node.log
    node_port.py       at which port other nodes reach the one in a directory
    paths.py      names of files as text, and folders that sockets fit into
    seed_addresses.py    where a cluster's GCS may be, when a node that somebody names is gone
    backup_file.py     a backup of a cluster's tables as one file
    fsync.py   names of files that outlive a loss of power
    text_files.py      text files as editors, Windows and spreadsheets save them
    thread_excepthook.py    no thread of ours dies alone in a process of a node
    gitignore.py   what a folder's owner leaves out, as .gitignore says it
    archives.py        folders and modules as one file, and folders again
    requirements.py    pip requirements, rewritten to mean the same on every node
    malloc_tuning.py    memory that this process has freed stays with it for the next use
"""
