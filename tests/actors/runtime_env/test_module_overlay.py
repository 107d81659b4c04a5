"""Tests the finder through which a worker imports the driver's modules."""

import sys
from types import SimpleNamespace

from zray.actors.runtime_env.module_overlay import Layer, Overlay


def test_another_thread_may_import_as_soon_as_the_finder_is_installed(monkeypatch):
    overlay, found = Overlay(), []

    def install():
        monkeypatch.setattr(sys, "meta_path", [overlay, *sys.meta_path])
        found.append(overlay.find_spec("colorsys").name)

    monkeypatch.setattr(overlay, "_install", install)
    manifest = SimpleNamespace(modules={}, omitted={}, binaries={})
    overlay.mount([Layer("", "", "", manifest, is_home=True, since=0.0)], [])
    assert found == ["colorsys"]
