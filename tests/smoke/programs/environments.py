"""A runtime_env with variables, files and a package."""

import os
import pathlib
import time
import zipfile

import zray

project = pathlib.Path("project").absolute()
project.mkdir()
(project / "rates.py").write_text("RATE = 7")
(project / "secret.log").write_text("stays here")
(project / ".gitignore").write_text("*.log")

wheel = pathlib.Path("tiny-1.0-py3-none-any.whl").absolute()
with zipfile.ZipFile(wheel, "w") as archive:
    archive.writestr("tiny.py", "VALUE = 3")
    for name, text in {
        "METADATA": "Metadata-Version: 2.1\nName: tiny\nVersion: 1.0\n",
        "WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
        "RECORD": "",
    }.items():
        archive.writestr(f"tiny-1.0.dist-info/{name}", text)


@zray.remote
def look():
    import rates
    import tiny

    return rates.RATE, tiny.VALUE, os.path.exists("secret.log"), time.tzname[0]


zray.init(address="local", num_cpus=1, runtime_env={"working_dir": str(project)})
runtime_env = {"pip": [str(wheel)], "env_vars": {"TZ": "ABC-3"}}
assert zray.get(look.options(runtime_env=runtime_env).remote()) == (7, 3, False, "ABC")
zray.shutdown()
