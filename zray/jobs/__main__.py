"""Restarts lost jobs from their records. A node runs `python -m zray.jobs DIR JOB...`."""

import sys

from zray import errors
from zray.jobs.submission import restart


def main(directory: str, *job_ids: str) -> int:
    status = 0
    for job_id in job_ids:
        try:
            restart(directory, job_id)
        except errors.ZrayError as error:
            print(f"job {job_id} was not restarted: {error}", flush=True)
            status = 1
    return status


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
