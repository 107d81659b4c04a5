"""A worker imports from the archives that each release has stored in the GCS."""

import json
import subprocess
import sys

import pytest

from zray.host import archives

WORKER = """
import sys
from pathlib import Path
from zray.actors.runtime_env.script_copies import ScriptCopies
copies = ScriptCopies(str(Path.cwd()))
copies.set_job(["/gone/project", "another machine", "00" * 16])
copies.mount(lambda _code_id: Path("archive").read_bytes(), [])
import shop.rates
print(shop.rates.RATE)
"""
FILES = {"shop/__init__.py": b"", "shop/rates.py": b"RATE = 7"}
MANIFEST = {
    "binaries": {},
    "data_files": {},
    "format": 2,
    "modules": {"shop": "/gone/src/shop/__init__.py"},
    "omitted": {"/gone/project/secret.py": "only its owner may read it"},
}
FORMATS = {
    1: FILES,
    2: {f"root/gone/src/{name}": text for name, text in FILES.items()}
    | {".manifest.json": json.dumps(MANIFEST).encode()},
}


@pytest.mark.parametrize("version", FORMATS)
def test_each_format_of_a_snapshot_opens(tmp_path, version):
    with open(tmp_path / "archive", "wb") as file:
        archives.pack_contents(FORMATS[version], file)
    command = [sys.executable, "-c", WORKER]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=30)
    assert (done.stdout, done.stderr) == ("7\n", "")
