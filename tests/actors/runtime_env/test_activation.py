"""Applying a runtime_env to a worker."""

import io
import zipfile
from importlib.util import find_spec

from zray.actors.runtime_env.activation import ActiveRuntimeEnv
from zray.protocol.runtime_env import files_name, merge_runtime_env


def test_an_import_during_the_download_does_not_hide_the_working_dir(tmp_path, monkeypatch):
    variables = merge_runtime_env({}, {"working_dir": files_name("hash", "location")})
    environment, archive = ActiveRuntimeEnv(str(tmp_path), variables), io.BytesIO()
    with zipfile.ZipFile(archive, "w") as file:
        file.writestr("uploaded_module.py", "")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", "")
    monkeypatch.syspath_prepend(environment.working_dir)
    assert find_spec("uploaded_module") is None
    environment.fetch_files(lambda _name: [archive.getvalue()])
    assert find_spec("uploaded_module") is not None
