"""The test of run-patroni.sh: three members with --auto-join, and Patroni with one PostgreSQL."""

import contextlib
import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import time
import urllib.request
from pathlib import Path

import psycopg2

ETCH, POSTGRES, WORK, ROUNDS = sys.argv[1], sys.argv[2], Path(sys.argv[3]), int(sys.argv[4])
LOG = WORK / "patroni.log"
VIA_PROXY = bool(os.environ.get("VIA_PROXY"))
VIA_REPLICAS = bool(os.environ.get("VIA_REPLICAS"))
SECURE = bool(os.environ.get("SECURE"))
SCHEME = "https" if SECURE else "http"
CERTS = WORK / "certs"


def addresses(count):
    with contextlib.ExitStack() as stack:
        sockets = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)]
        return [f"127.0.0.1:{s.getsockname()[1]}" for s in sockets]


DATABASE, REST, PROXY, *others = addresses(11)
CLIENTS, PEERS = others[:3], [f"{SCHEME}://{address}" for address in others[3:6]]
MEMBER_LIST = ",".join(f"m{m}={url}" for m, url in enumerate(PEERS))
REPLICAS = others[6:] if VIA_REPLICAS else []
running = {}


def fail(why):
    print(*LOG.read_text().splitlines()[-40:], f"FAILED: {why}", sep="\n")
    sys.exit(1)


def until(what, attempt, check=lambda: None):
    end = time.monotonic() + 120
    while not (result := attempt()):
        check()
        if time.monotonic() > end:
            fail(f"timeout: {what}")
        time.sleep(0.3)
    return result


def ctl(*words):
    """The output of a command that has succeeded."""
    if SECURE:
        words += (f"--certs-dir={CERTS / ('m0' if words[0] == 'cluster' else 'root')}",)
    done = subprocess.run([ETCH, "ctl", *words], capture_output=True, text=True, check=False)
    return done.stdout if done.returncode == 0 else None


def start_member(n):
    flags = [f"--name=m{n}", f"--data-dir={WORK}/m{n}", f"--listen-client-urls={SCHEME}://{CLIENTS[n]}"]
    if SECURE:
        flags += [f"--certs-dir={CERTS}/m{n}", f"--auto-join-password-file={CERTS}/password"]
    if VIA_REPLICAS:
        flags += ["--replica-feed=any-peer"]
    flags += ["--auto-join", f"--initial-cluster={MEMBER_LIST}"]
    running[n] = subprocess.Popen([ETCH, *flags], stderr=subprocess.DEVNULL)


def start_replica(n):
    urls = [f"http://{address}" for address in REPLICAS]
    flags = [f"--name=r{n}", f"--data-dir={WORK}/r{n}", f"--listen-client-urls={urls[n]}"]
    flags += [f"--advertise-client-urls={','.join(urls)}", f"--replica-of={','.join(PEERS)}"]
    with (WORK / f"r{n}.log").open("w") as log:
        running[f"r{n}"] = subprocess.Popen([ETCH, *flags], stderr=log)
    until("a replica serves", lambda: ctl("--endpoints", urls[n], "get", "key", "-wjson"))


def add_patroni_user(home, user):
    """Gives Patroni a user and a copy of its certificate, and returns the settings for them."""
    if not ctl("--endpoints", CLIENTS[0], "user", "add", "patroni:secret", "--grant-prefix=/service/"):
        fail("the user was not added")
    files = {"cacert": "ca.crt", "cert": "user.crt", "key": "user.key"}
    for name in files.values():
        shutil.copy(CERTS / "patroni" / name, home)
        if user:
            shutil.chown(home / name, user)
    paths = {setting: str(home / name) for setting, name in files.items()}
    return {"protocol": "https", "username": "patroni", "password": "secret", **paths}


def start_patroni():
    home, user = WORK / "patroni", "nobody" if os.getuid() == 0 else None
    home.mkdir()
    if user:
        shutil.chown(home, user)
    config = {
        "scope": "test",
        "name": "primary",
        "restapi": {"listen": REST, "connect_address": REST},
        "etcd3": {"hosts": [PROXY] if VIA_PROXY else REPLICAS or CLIENTS},
        "bootstrap": {"dcs": {"ttl": 30, "loop_wait": 1, "retry_timeout": 10}, "initdb": ["no-sync"]},
        "postgresql": {
            "listen": DATABASE,
            "connect_address": DATABASE,
            "bin_dir": POSTGRES,
            "data_dir": f"{home}/data",
            "pgpass": f"{home}/pgpass",
            "parameters": {"unix_socket_directories": str(home)},
            "authentication": {"superuser": {"username": "postgres"}, "replication": {"username": "replicator"}},
        },
    }
    if SECURE:
        config["etcd3"].update(add_patroni_user(home, user))
    (home / "config.yml").write_text(json.dumps(config))
    with LOG.open("w") as log:
        command, env = [sys.executable, "-m", "patroni", "config.yml"], {"PYTHONPATH": os.environ["PYTHONPATH"]}
        running["patroni"] = subprocess.Popen(command, cwd=home, env=env, user=user, stdout=log, stderr=log)


def cycles():
    return LOG.read_text().count("the leader with the lock")


def has_watchers(address):
    with contextlib.suppress(OSError), urllib.request.urlopen(f"http://{address}/metrics", timeout=10) as page:
        return bool(re.search(rb"\netcd_debugging_mvcc_watcher_total [1-9]", page.read()))
    return False


def selected():
    return re.findall(r"Selected new etcd server https?://(\S+)", LOG.read_text())[-1]


def source_in_use():
    log = (WORK / f"r{REPLICAS.index(selected())}.log").read_text()
    return PEERS.index(re.findall(r'follows (http://[^"]+)', log)[-1])


def client_calls(address):
    """Its counters of the services that Patroni uses for keys. The test's own commands use others."""
    with urllib.request.urlopen(f"http://{address}/metrics", timeout=10) as page:
        return re.findall(r'grpc_server_started_total\S*\.(?:KV|Lease|Watch)"\S* [1-9]\d*', page.read().decode())


def lose_replica(write):
    if selected() not in REPLICAS or not client_calls(selected()):
        fail("Patroni uses no replica")
    n = REPLICAS.index(selected())
    running[f"r{n}"].kill()
    running[f"r{n}"].wait()
    before = cycles()
    until("Patroni goes on", lambda: cycles() >= before + 3, write)
    start_replica(n)
    if calls := [call for address in CLIENTS for call in client_calls(address)]:
        fail(f"the voters have had calls: {calls}")


def member_in_use():
    if VIA_REPLICAS:
        return source_in_use()
    if VIA_PROXY:
        return CLIENTS.index(until("a watch", lambda: next(filter(has_watchers, CLIENTS), None)))
    return CLIENTS.index(selected())


def remove_and_repair(write):
    def healthy():
        return json.loads(until("health", lambda: ctl("cluster", "status", "--peer-url", PEERS[0], "-wjson"), write))

    n = member_in_use()
    old = healthy()["members"][n]["id"]
    until("the removal", lambda: ctl("--endpoints", CLIENTS[n - 1], "member", "remove", old, "--wait"), write)
    until("Patroni leaves the member", lambda: member_in_use() != n, write)
    before = cycles()
    until("Patroni goes on", lambda: cycles() >= before + 3, write)
    # With its data it would stay away for a minute.
    running[n].kill()
    running[n].wait()
    shutil.rmtree(WORK / f"m{n}")
    start_member(n)
    healthy()
    return n


def main():
    LOG.touch()
    if SECURE:
        subprocess.run([ETCH, "certs", "create", f"--dir={CERTS}", "--user=patroni", MEMBER_LIST], check=True)
    for n in range(3):
        start_member(n)
    until("init", lambda: ctl("cluster", "init", "--peer-url", PEERS[0], "--wait-timeout=1m", f"--enable-auth={SECURE}"))
    if VIA_PROXY:
        flags = [f"--listen-addr={PROXY}", f"--endpoints={','.join(CLIENTS)}"]
        running["proxy"] = subprocess.Popen([ETCH, "grpc-proxy", "start", *flags], stderr=subprocess.DEVNULL)
    for n in range(len(REPLICAS)):
        start_replica(n)
    start_patroni()
    until("a primary", cycles)
    # A demotion restarts PostgreSQL, which ends this one connection.
    connection = psycopg2.connect(f"postgresql://postgres@{DATABASE}/postgres")
    connection.autocommit = True
    cursor = connection.cursor()
    cursor.execute("create table writes (n int)")

    def write():
        try:
            cursor.execute("insert into writes values (1)")
        except psycopg2.Error as error:
            fail(f"the primary was stopped: {error}")

    for number in range(1, ROUNDS + 1):
        print(f"round {number}: m{remove_and_repair(write)} was removed and votes again", flush=True)
        if VIA_REPLICAS:
            lose_replica(write)
        write()
    print(f"{ROUNDS} passed, 0 failed")


signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
try:
    main()
finally:
    # Patroni first, which stops PostgreSQL.
    for process in reversed(running.values()):
        process.terminate()
        process.wait()
