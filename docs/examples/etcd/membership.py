"""Makes a pod a member of etcd, by the procedure in etcd's guide to runtime reconfiguration.

`join` is the init container: a pod with an empty volume removes its former member, and adds itself as a learner.
`promote` is a sidecar: it makes the learner a voting member. Pods beyond the first three leave when they stop.
"""

import contextlib
import json
import os
import shutil
import signal
import socket
import sys
import time
from pathlib import Path
from urllib.request import urlopen

NAME = socket.gethostname()
FOUNDERS = ("etcd-0", "etcd-1", "etcd-2")
CONFIG, DATA = Path("/data/config.json"), Path("/data/etcd")


def url(name, port=2380):
    return f"http://{name}.etcd:{port}"


def answers(port, path, body=None):
    for name in FOUNDERS:
        if name != NAME:
            with contextlib.suppress(OSError), urlopen(url(name, port) + path, body, timeout=3) as response:
                yield json.load(response)


def ask_others(port, path, body=None):
    for answer in answers(port, path, body):
        return answer
    raise ConnectionError(f"no member accepted {path}")


def change(action, **request):
    return ask_others(2379, f"/v3/cluster/member/{action}", json.dumps(request).encode())


def own_member(members):
    return next((one for one in members if one["peerURLs"] == [url(NAME)]), None)


def retry(step):
    while True:
        try:
            return step()
        except ConnectionError as error:
            print(error)
            time.sleep(1)


def is_reachable(name):
    """Whether a pod accepts or refuses a connection. For a while, DNS may have no address for it, or an old one."""
    try:
        socket.create_connection((f"{name}.etcd", 2380), timeout=3).close()
    except OSError as error:
        return isinstance(error, ConnectionRefusedError)
    return True


def is_first_start():
    """Whether nobody has seen this member run. One answer is not enough: it may come from a blank learner."""
    rounds = 0
    while rounds < 3:
        # Silence proves nothing, unless the others could have answered.
        rounds = rounds + 1 if all(is_reachable(name) for name in FOUNDERS if name != NAME) else 0
        for member in map(own_member, answers(2380, "/members")):
            if member is None or member.get("isLearner") or member.get("clientURLs"):
                return False
        time.sleep(0.5)
    return NAME in FOUNDERS


def leave():
    if member := own_member(ask_others(2380, "/members")):
        change("remove", ID=member["id"])


def add_learner():
    leave()
    members = change("add", peerURLs=[url(NAME)], isLearner=True)["members"]
    return [member.get("name", NAME) for member in members]


def join():
    if CONFIG.exists():
        return
    shutil.rmtree(DATA, ignore_errors=True)
    state, names = ("new", FOUNDERS) if is_first_start() else ("existing", retry(add_learner))
    config = {
        "name": NAME,
        "data-dir": str(DATA),
        "listen-peer-urls": "http://0.0.0.0:2380",
        "listen-client-urls": "http://0.0.0.0:2379",
        "initial-advertise-peer-urls": url(NAME),
        "advertise-client-urls": url(NAME, 2379),
        "initial-cluster": ",".join(f"{name}={url(name)}" for name in names),
        "initial-cluster-state": state,
        "enable-grpc-gateway": True,
    }
    CONFIG.write_text(json.dumps(config))


def promote_learner():
    if (member := own_member(ask_others(2380, "/members"))) and member.get("isLearner"):
        change("promote", ID=member["id"])


def promote():
    try:
        time.sleep(float(os.environ["CATCH_UP_SECONDS"]))
        retry(promote_learner)
        signal.pause()
    finally:
        if NAME not in FOUNDERS:
            CONFIG.unlink(missing_ok=True)
            retry(leave)


signal.signal(signal.SIGTERM, lambda *_: sys.exit())
{"join": join, "promote": promote}[sys.argv[1]]()
