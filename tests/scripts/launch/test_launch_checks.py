"""``manyhands launch`` names what stands between two hosts, and its remedies work."""

import re
import shutil
import subprocess
from contextlib import ExitStack
from secrets import token_hex

import pytest

from launches import FIRST, terminals_in
from manyhands.scripts.launch.fingerprint import ScriptFingerprint
from manyhands.utils.machine import firewall

SUM = """
import torch
torch.distributed.init_process_group("gloo")
torch.distributed.all_reduce(ones := torch.ones(10**5))
print("sum", ones[0].item())
"""
LATE_CLOCK = """
import datetime, runpy
from torch.distributed.elastic.rendezvous import dynamic_rendezvous
from manyhands.scripts.job import store
class Clock:
    fromtimestamp = datetime.datetime.fromtimestamp
    now = lambda zone: datetime.datetime.now(zone) - datetime.timedelta(hours=1)
dynamic_rendezvous.datetime = store.datetime = Clock
runpy.run_module('manyhands', run_name='__main__')
"""


@pytest.fixture
def start(tmp_path):
    with terminals_in(tmp_path) as start:
        yield start


class Network:
    """The hosts ``a`` and ``b`` on a ``switch``, and a ``container`` behind the NAT of ``b``."""

    def __init__(self, ending):
        self._name = token_hex(4)
        for space in ("switch", "a", "b", "container"):
            subprocess.run(["ip", "netns", "add", self._name + space], check=True)
            ending.callback(subprocess.run, ["ip", "netns", "del", self._name + space])
        self.run("switch", "ip link add br0 up type bridge")
        self._plug("a", "10.79.0.1", into="switch", port="to-a master br0")
        self._plug("b", "10.79.0.2", into="switch", port="to-b master br0")
        self._plug("container", "10.78.0.2", into="b", port="docker0")
        self.run("b", "ip addr add 10.78.0.1/24 dev docker0; echo 1 > /proc/sys/net/ipv4/ip_forward")
        self.add_chain("b", "nat", "postrouting priority 100; ip saddr 10.78.0.2 masquerade;")
        self.run("container", "ip route add 10.79.0.0/24 via 10.78.0.1")

    def _plug(self, space, address, into, port):
        self.run(into, f"ip link add {port} up type veth peer name eth0 netns {self._name}{space}")
        self.run(space, f"ip addr add {address}/24 dev eth0; ip link set eth0 up gso_max_segs 1; ip link set lo up")

    def add_chain(self, space, kind, rest):
        self.run(space, f"nft 'table ip own {{ chain own_{kind} {{ type {kind} hook {rest} }}; }}'")

    def prefix(self, space):
        return f"ip netns exec {self._name}{space} env -u GLOO_SOCKET_IFNAME"

    def run(self, space, commands):
        subprocess.run([*self.prefix(space).split(), "sh", "-ec", commands], check=True)


@pytest.mark.slow
@pytest.mark.linux
@pytest.mark.namespaces
@pytest.mark.skipif(not (shutil.which("ip") and shutil.which("nft")), reason="needs iproute2 and nftables")
@pytest.mark.usefixtures("emulation")
def test_both_hosts_name_each_obstacle_and_the_remedies_remove_them(start):
    with ExitStack() as ending:
        network = Network(ending)
        first = start(f"{network.prefix('a')} manyhands launch --hosts 2 train.py", SUM)
        join = first.join

        def follow_remedies(space, cause):
            second = start(f"{network.prefix(space)} {join}", SUM)
            second.ends(2, cause)
            first.shows(f"could not join.*{cause}")
            for host, command in re.findall(r"run on 10\.79\.0\.(\d): sudo ([^;\n]*)", second.output):
                network.run(" ab"[int(host)], command)

        follow_remedies("container", "--network host")
        network.run("switch", "ip link set to-b mtu 1280")
        for space in "ab":
            allowed = "iif lo accept; ct state established,related accept; tcp dport 29400 accept;"
            network.add_chain(space, "filter", f"input priority 0; policy drop; {allowed}")
        follow_remedies("b", "mtu 1280")
        follow_remedies("b", "firewall")
        for host in (start(f"{network.prefix('b')} {join}", SUM), first):
            host.ends(0, "sum 2.0")
            host.shows(r"host \d is 10\.79\.0\.\d: 1 process without a GPU; .*bit/s", times=2)


@pytest.mark.slow
@pytest.mark.linux
def test_another_script_is_refused_but_another_clock_and_argument_do_no_harm(start):
    first = start(f"{FIRST} --hosts 2 train.py --lr 1", SUM)
    join = first.join.replace("manyhands", f'python -c "{LATE_CLOCK}"').replace("--lr 1", "--lr 2")
    start(first.join, SUM + "pass").ends(2, "first in line 6")
    for host in (start(join, SUM), first):
        host.ends(0)
        for expected in ("sum 2.0", "the clocks of", "has --lr 1, where .* has --lr 2"):
            host.shows(expected)


@pytest.mark.slow
@pytest.mark.linux
def test_skip_checks_admits_another_script(start):
    first = start(f"{FIRST} --hosts 2 --skip-checks train.py", SUM)
    for host in (start(first.join, SUM + "pass"), first):
        host.ends(0, "sum 2.0")


@pytest.mark.slow
@pytest.mark.linux
def test_the_cause_reaches_a_host_whose_own_script_fails_of_it(start):
    script = (
        SUM + "if torch.distributed.get_rank():\n    raise OSError('the disk is full')\ntorch.distributed.barrier()"
    )
    first = start(f"{FIRST} --hosts 2 train.py", script)
    start(first.join, script)
    first.shows("OSError: the disk is full")


@pytest.mark.slow
@pytest.mark.linux
def test_a_rank_that_the_agent_ends_is_not_blamed(start):
    script = "import os, signal, sys\nsys.exit('no data') if os.environ['RANK'] == '1' else signal.pause()"
    start("manyhands launch --hosts 1 --per-host 2 train.py", script).ends(2, "rank 1 (exit status 1): no data")


def test_only_real_differences_of_scripts_are_named(tmp_path):
    def fingerprint(folder, script, model, *arguments):
        (tmp_path / folder).mkdir()
        (tmp_path / folder / "train.py").write_bytes(script)
        (tmp_path / folder / "model.py").write_bytes(model)
        (tmp_path / folder / f"{folder}.py").touch()
        return ScriptFingerprint.of(str(tmp_path / folder / "train.py"), arguments, is_module=False)

    first = fingerprint("a", b"a\nb\n", b"c", "--lr", "1", "--hub_token=a")
    assert not list(first.differences(fingerprint("b", b"a\r\nb", b"c\n", "--lr", "1", "--hub_token=b"), "A", "B"))
    other = fingerprint("c", b"a\nb\nc", b"d", "--amp", "--lr", "1", "--hub_token=c")
    assert first.stale_code(other, "A", "B") == "train.py differs between A and B, first in line 3"
    assert list(first.differences(other, "A", "B")) == [
        "files beside the script differ between A and B: model.py",
        "the script's arguments differ: A has nothing, where B has --amp",
    ]


@pytest.mark.parametrize(
    ("name", "is_imported"),
    [
        ("data.py", True),
        ("nets/small.py", True),
        ("nets/blocks/__init__.py", True),
        ("settings/gpt.py", True),
        ("eval.py", False),
        ("utils.py", False),
        ("old/data.py", False),
    ],
)
def test_only_a_file_that_the_script_imports_is_stale_code(name, is_imported, tmp_path, monkeypatch):
    files = dict.fromkeys(["nets/blocks/__init__.py", "settings/gpt.py", "eval.py", "utils.py", "old/data.py"], "")
    files |= {"train.py": "import torch.utils.data\ndef main():\n    import data\n    model.eval()"}
    files |= {"data.py": "from nets import small", "nets/small.py": "from .blocks import Block"}
    fingerprints = []
    for host in "ab":
        for path, text in files.items():
            (file := tmp_path / host / path).parent.mkdir(parents=True, exist_ok=True)
            file.write_text(f"{text}\nhost = '{host}'" if path == name else text)
        monkeypatch.chdir(tmp_path / host)
        fingerprints.append(ScriptFingerprint.of("train.py", ["--config=settings/gpt.py"], is_module=False))
    first, other = fingerprints
    assert first.stale_code(other, "A", "B").endswith(name) == is_imported
    assert len(list(first.differences(other, "A", "B"))) == (not is_imported)


@pytest.mark.parametrize(
    ("system", "active", "expected"),
    [
        ("linux", "ufw", "ufw allow proto tcp from 10.0.0.2"),
        ("linux", "firewalld", "source address=10.0.0.2"),
        ("linux", "WSL_DISTRO_NAME", "-RemoteAddresses 10.0.0.2"),
        ("win32", "none", "-RemoteAddress 10.0.0.2"),
    ],
)
def test_a_rule_is_for_this_system_and_one_peer(system, active, expected, monkeypatch, tmp_path):
    (tmp_path / "ufw").write_text("ENABLED=yes\n")
    monkeypatch.setattr(firewall, "UFW_SETTINGS", tmp_path / active)
    monkeypatch.setattr(firewall, "_output_of", lambda *command: "active" if active in command else "")
    monkeypatch.setenv(active, "1")
    monkeypatch.setattr("sys.platform", system)
    assert expected in firewall.rule_for("10.0.0.2")
