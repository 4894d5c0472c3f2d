"""Three hosts over a real ssh: TP2 and two workers under faults. With -s it prints what the client saw, and when."""

import http.client
import json
import shutil
import signal
import sys
import threading
import time
import urllib.request

import pytest

from dspark.app.launcher import probes
from tests.dspark.app.launcher.conftest import PATIENCE_S, complete, gone
from tests.dspark.app.launcher.hosts import need
from tests.support.processes import wait_until

pytestmark = pytest.mark.slow
ODD = 'it\'s "$HOME" `id`\nand more'


@pytest.fixture
def cluster(user, network):
    """The fields of its file. Launcher and clients run on host a."""
    need("ssh", "sshd", "ssh-keygen")
    home, hosts = user.home, {}
    network.switch.sh(f"cd {home}; ssh-keygen -qt ed25519 -N '' -f key; echo \"* $(cat key.pub)\" > known")
    (home / "ssh").write_text(f"IdentityFile {home}/key\nIdentityAgent none\nUserKnownHostsFile {home}/known\n")
    for number, name in enumerate("abc", 1):
        (home / f"{name}.sshd").write_text(
            f"HostKey {home}/key\nAuthorizedKeysFile {home}/key.pub\nStrictModes no\nPasswordAuthentication no\n"
            f"SetEnv XDG_STATE_HOME={home}/{name}\n"
        )
        host = network.add(name)
        host.sh("mkdir /run/sshd")
        host.serve(f"{shutil.which('sshd')} -De -f {home}/{name}.sshd", 22)
        hosts[name] = {"ssh": ["-F", f"{home}/ssh", f"10.77.0.{number}"]}
    user.prefix = network.hosts[0].prefix
    return {
        "backend": "ssh",
        "python": sys.executable,
        "hosts": hosts,
        "env": {"ODD": ODD},
        "no_api_key": True,
        "groups": {"main": {"ranks": ["a", "b"], "fixed_depth": True}},
        "workers": {"pool": {"hosts": ["b", "c"]}},
    }


def stream(url, tokens, begun):
    """The text, how the stream ended, when, and its longest pause."""
    body = {"model": "target", "prompt": "abc", "max_tokens": tokens, "temperature": 0, "ignore_eos": True}
    data = json.dumps(body | {"stream": True}).encode()
    request = urllib.request.Request(f"{url}/v1/completions", data, {"Content-Type": "application/json"})
    text, end, pause, last, rest = "", "truncated", 0, time.monotonic(), b""
    try:
        with urllib.request.urlopen(request, timeout=120) as answer:
            while more := answer.read1():
                *lines, rest = (rest + more).split(b"\n")
                pause, last = max(pause, time.monotonic() - last), time.monotonic()
                for event in (json.loads(line[5:]) for line in lines if line.startswith(b"data: {")):
                    begun.set()
                    if "error" in event:
                        return text, f"error: {event['error']['message']}", last, pause
                    text += event["choices"][0]["text"]
                    end = event["choices"][0]["finish_reason"] or end
    except (OSError, http.client.HTTPException) as error:
        end = f"error: {error!r}"
    return text, end, time.monotonic(), pause


def begin(host, url, tokens):
    begun = threading.Event()
    answer = host.submit(stream, url, tokens, begun)
    wait_until(lambda: begun.is_set() or answer.done(), PATIENCE_S)
    assert not answer.done(), answer.result()
    return answer


def first_refusal(url):
    while (status := probes.http_get(url, "/ready", 60)[0]) == 200:
        time.sleep(0.05)
    return status, time.monotonic()


def test_a_cut_link_a_killed_rank_and_a_stopped_one(user, network, cluster):
    launcher = user.launch(**cluster, max_context=8192, deadlines={})
    client, url = network.hosts[0], user.replica()["address"]
    print(user.run("logs", "launcher").stdout)
    env = user.process("main.rank1").environ()
    assert (url, env["ODD"], env["GLOO_SOCKET_IFNAME"]) == ("http://10.77.0.1:8000", ODD, "lan2")
    user.await_pool(2)
    workers = [user.process("pool-0"), user.process("pool-1")]

    answers = [begin(client, url, 1500) for _ in workers]
    network.plug("c", False)
    wait_until(lambda: user.replica()["engine"]["workers"][1]["state"] != "up", PATIENCE_S)
    network.plug("c", True)
    healed = time.monotonic()
    user.await_pool(2)
    print(f"link healed: its worker is up again after {time.monotonic() - healed:.1f} s")
    expected = client.submit(complete, url, 1500).result()
    for text, end, ended, pause in (answer.result() for answer in answers):
        print(f"  a stream: {end}, {ended - healed:.1f} s after the healing, longest pause {pause:.1f} s")
        assert (text, end) == (expected, "length")

    faults = [("main.rank1", signal.SIGKILL), ("main.rank1", signal.SIGSTOP), ("main.rank0", signal.SIGSTOP)]
    for count, (role, number) in enumerate(faults, 1):
        ranks, epoch = [user.process(f"main.rank{n}") for n in (0, 1)], user.replica()["engine"]["group_epoch"]
        answer, refusal = begin(client, url, 8000), client.submit(first_refusal, url)
        user.process(role).send_signal(number)
        hurt = time.monotonic()
        (_, end, ended, _), (status, refused) = answer.result(), refusal.result()
        user.await_restart(count)
        print(
            f"{number.name} to {role}: /ready {status or 'closed'} after {refused - hurt:.1f} s; after "
            f"{ended - hurt:.1f} s {end}; serving after {time.monotonic() - hurt:.1f} s\n "
            + user.run("logs", "launcher", "-n", 1).stdout
        )
        assert end.startswith("error")
        assert gone(ranks)
        assert user.replica()["engine"]["group_epoch"] != epoch
    assert expected.startswith(client.submit(complete, url).result()[:10])
    assert [user.process("pool-0"), user.process("pool-1")] == workers
    print(user.run("status").stdout)

    ours = [*workers, user.process("main.rank0"), user.process("main.rank1")]
    ours += [role.parent() for role in ours]
    launcher.kill()
    killed = time.monotonic()
    wait_until(lambda: gone(ours), 30)
    print(f"SIGKILL to the launcher: all is gone after {time.monotonic() - killed:.1f} s")


def test_ipv6_and_a_host_that_is_away_for_long(user, network, cluster):
    user.launch(**cluster, network="fd77::/64", deadlines={"host_s": 15})
    user.await_pool(2)
    assert user.replica("pool-1")["address"].startswith("tcp://[fd77::3]:")
    worker = user.process("pool-1")
    network.plug("c", False)
    wait_until(lambda: gone([worker]) and user.replica("pool-1")["state"] == "waiting", PATIENCE_S)
    assert network.hosts[0].submit(complete, "http://[fd77::1]:8000").result()
    network.plug("c", True)
    user.await_restart(1, "pool-1")
    user.await_pool(2)
    assert user.run("stop").exit_code == 0


def test_a_reset_connection_and_a_paused_launcher_end_no_role(user, network, cluster):
    one_host = cluster | {"groups": {"main": {"ranks": ["b"]}}, "workers": {}, "hosts": {"b": cluster["hosts"]["b"]}}
    launcher = user.launch(**one_host, deadlines={"host_s": 15})
    role = user.process("main")
    (sshd,) = network.hosts[1].servers[0].children()
    (connection,) = sshd.children()
    connection.kill()
    wait_until(lambda: gone([connection]) and sshd.children() and not user.record()["silent_hosts"], PATIENCE_S)
    user.run("apply", user.home / "test.yaml", "--dry-run")  # it needs the host
    launcher.suspend()
    time.sleep(20)
    launcher.resume()
    user.run("apply", user.home / "test.yaml", "--dry-run")
    print(user.run("logs", "launcher", "-n", 6).stdout)
    assert (user.process("main"), user.replica()["restarts"]) == (role, 0)
    launcher.kill()
    killed = time.monotonic()
    wait_until(lambda: gone([role]), PATIENCE_S)
    print(f"SIGKILL to the launcher: the role is gone after {time.monotonic() - killed:.1f} s")


def test_an_interface_that_leads_nowhere_is_found_first(user, cluster):
    cluster["hosts"]["c"]["address"] = "10.66.3.1"
    assert user.start(user.write(**cluster), "--preflight").wait() == 3
    assert "FAIL    to c (10.66.3.1 port" in user.output()


def test_apply_moves_replicas_between_hosts_behind_one_url(user, network, cluster):
    def on_hosts(*hosts):
        groups = {f"on-{host}": {"ranks": [host]} for host in hosts}
        return cluster | {"router": {"node": "a"}, "groups": groups, "workers": {"pool": {"hosts": list(hosts)}}}

    def ask():
        return network.hosts[2].submit(complete, "http://10.77.0.1:8000").result()

    user.launch(**on_hosts("b"), access_log=True)
    text = ask()
    user.run("apply", user.write(**on_hosts("b", "c"), access_log=True))
    leaving = [user.process("on-b"), user.process("pool-0")]
    staying = user.process("pool-1")
    user.run("apply", user.write(**on_hosts("c"), access_log=True))
    assert gone(leaving)
    assert user.process("pool-0") == staying
    assert ask() == text
    assert 'client="10.77.0.3"' in user.run("logs", "on-b").stdout, "a replica must see the client, and not the router"
    assert user.run("stop").exit_code == 0
