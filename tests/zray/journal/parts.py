"""Reads a part of a journal by its path."""

from zray.journal.journal_files import read_open_part


def read_part(path, file, end, nbytes_max):
    with open(path, "rb", buffering=0) as journal:
        return read_open_part(path, journal.fileno(), file, end, nbytes_max)
