"""A message that its receiver refuses fails whatever waits for it."""

import sys

import pytest
from msgspec import Raw
from msgspec.structs import replace

import zray
from zray.client import actor_client
from zray.errors import ActorDiedError, RemoteProtocolError
from zray.options import validators
from zray.protocol import messages
from zray.protocol.packing import packb, unpackb
from zray.session import actor_submitter

WAIT_S = 30


def one():
    return 1


class Echo:
    def echo(self, value):
        return value


def test_each_refused_message_fails_its_task_actor_or_call(own_node, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(validators, "_ENDLESS", sys.maxsize)
        with pytest.raises(RemoteProtocolError, match=r"refused SUBMIT.*'batches'"):
            zray.get(zray.remote(max_retries=sys.maxsize)(one).remote(), timeout=WAIT_S)

    create = messages.CreateActor

    def with_bad_options(*fields):
        message = create(*fields)
        message.options = Raw(packb(unpackb(bytes(message.options)) | {"restarts": "many"}))
        return message

    with monkeypatch.context() as patch:
        patch.setattr(actor_client.messages, "CreateActor", with_bad_options)
        with pytest.raises(ActorDiedError, match="refused CREATE_ACTOR"):
            zray.get(zray.remote(Echo).remote().echo.remote(1), timeout=WAIT_S)
        with pytest.raises(RemoteProtocolError, match="CREATE_ACTOR"):
            zray.remote(Echo).options(name="echo").remote()

    echo, call = zray.remote(Echo).remote(), messages.Call
    assert zray.get(echo.echo.remote(1)) == 1

    def with_bad_deadline(calls, incarnation):
        return call([replace(each, deadline="soon") for each in calls], incarnation)

    with monkeypatch.context() as patch:
        patch.setattr(actor_submitter.messages, "Call", with_bad_deadline)
        with pytest.raises(RemoteProtocolError, match="refused this call"):
            zray.get(echo.echo.remote(2), timeout=WAIT_S)
    assert zray.get([echo.echo.remote(3), zray.remote(one).remote()]) == [3, 1]
