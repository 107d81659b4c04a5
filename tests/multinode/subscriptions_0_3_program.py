"""Subscribes keys with "write", which ends in the middle of a turn, and resumes them with "read".

zray 0.3 (commit fc43bf7b) has run "write" from stdin, in an empty directory.
subscriptions_0_3.tar.xz has the folder "durable" that it has left. Never write that fixture with a
later release.
"""

import asyncio
import json
import os
import sys
import time

import psutil

import zray

KEYS = ("hook", "outside", "interrupted")


class Listener:
    def __init__(self, key):
        self.key, self.heard = key, []

    def __zray_start__(self):
        if self.key == "hook":
            zray.topic("news").subscribe(zray.get_runtime_context().current_actor.hear)

    async def follow(self, other):
        zray.topic("news").subscribe(zray.get_runtime_context().current_actor.hear)
        await other.read.remote()
        os.makedirs("begun", exist_ok=True)
        while not os.path.exists("open"):
            await asyncio.sleep(0.01)

    def hear(self, _key, value):
        self.heard.append(value)

    def read(self):
        return self.heard


def publish(value):
    news.publish("", value)
    news.flush()
    return zray.get([listeners[key].read.remote() for key in KEYS])


def write():
    zray.get(listeners["hook"].read.remote())
    news.subscribe(listeners["outside"].hear)
    publish(1)
    listeners["interrupted"].follow.remote(listeners["other"])
    while not os.path.exists("begun"):
        time.sleep(0.01)
    processes = psutil.Process().children(recursive=True)
    for action in (psutil.Process.suspend, psutil.Process.kill):
        for process in processes:
            action(process)
    os._exit(0)


def read():
    os.makedirs("open", exist_ok=True)
    zray.get(listeners["interrupted"].read.remote())
    heard = publish(2)  # This also activates the key whose hook subscribes.
    news.subscribe(listeners["outside"].hear)
    return heard


if __name__ == "__main__":
    zray.init("local", num_cpus=2, namespace="stored", send_modules=False)
    news = zray.topic("news")
    listeners = zray.KeyedActors(Listener, name="listeners", shards=1, durable="durable")
    print(json.dumps(globals()[sys.argv[1]]()))
