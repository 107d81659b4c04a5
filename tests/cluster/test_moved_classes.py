"""Tests that a program learns of running keys whose class is from another module than its own."""

import pytest

pytestmark = pytest.mark.slow
MODULE = """
class Chat:
    def __init__(self, key):
        pass

    def release(self):
        return {}
"""
PROGRAM = """
import importlib, logging, sys, zray
logging.basicConfig(stream=sys.stdout)
Chat = importlib.import_module(sys.argv[1]).Chat
zray.init()
chats = zray.KeyedActors(Chat, name="chats", shards=1, durable=True)
if sys.argv[2:]:
    zray.upgrade(chats, Chat)
print(zray.get(chats["ann"].release.remote()))
"""
WARNING = "keep their code, which is a class Chat from another file than"


@pytest.mark.parametrize("restarts", [False, True])
def test_a_moved_class_gets_a_warning_until_the_upgrade(place, restarts):
    place.start()
    old = place.program(MODULE.format(1), "chat.py")
    assert [place.drive(PROGRAM, "chat") for _ in range(2)] == ["1\n"] * 2
    old.unlink()
    place.program(MODULE.format(2), "conversation.py")
    if restarts:
        assert not place.run("stop", "--dir", str(place.node)).returncode
        place.start()
    output = place.drive(PROGRAM, "conversation")
    assert WARNING in output
    assert output.endswith("\n1\n")
    assert place.drive(PROGRAM, "conversation", "upgrade").endswith("\n2\n")
    assert place.drive(PROGRAM, "conversation") == "2\n"


def test_a_class_of_the_same_name_in_an_imported_module_gets_a_warning(place):
    place.start()
    place.program("import second\n" + MODULE.format(1), "first.py")
    place.program(MODULE.format(2), "second.py")
    assert place.drive(PROGRAM, "first") == "1\n"
    assert WARNING in place.drive(PROGRAM, "second")
