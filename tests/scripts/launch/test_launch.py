"""``manyhands launch`` with real processes on loopback, each host in its own folder.

tests/docs/test_two_machines.py runs it on emulated hosts.
"""

import re
import shlex
import signal
import socket
from collections.abc import Callable, Iterator
from pathlib import Path

import psutil
import pytest
import torch
from torch.distributed.run import config_from_args, get_args_parser

from launches import FIRST, Terminal, terminals_in
from manyhands.cli.main import main
from manyhands.scripts.job import addresses, store
from manyhands.utils.errors import UserError
from manyhands.utils.machine import network
from manyhands.utils.pytorch import device
from waiting import until

WAITING = """
import os, signal, sys, time

def wait_for(name):
    while not os.path.exists(name):
        time.sleep(0.05)

def save(*_):
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    print("saving")
    wait_for("saved")
    print("has saved")
    sys.exit(0)

signal.signal(signal.SIGTERM, save)
print(f"one of {os.environ['WORLD_SIZE']} with {sys.argv[1:]}")
wait_for("done")
"""
TRAINING = """
import os, sys, time, torch, manyhands

model = torch.nn.Linear(2, int(sys.argv[2]))
run = manyhands.distribute(model, torch.optim.SGD(model.parameters()), sys.argv[1])
print(f"one of {run.workers}")
while not os.path.exists("done"):
    time.sleep(0.05)
run.finish()
"""
SAVING = """
import time, torch, manyhands

model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters())
run = manyhands.distribute(model, optimizer, "diloco:period=5", grace=100)
first = run.load("checkpoints", {})
loader = torch.utils.data.DataLoader(torch.randn(10**6, 2), num_workers=1, multiprocessing_context="fork")
for step, batch in enumerate(loader, first):
    optimizer.zero_grad()
    run.model(batch).sum().backward()
    optimizer.step()
    if step == first:
        print(f"one of {run.workers} from step {first}.")
    if run.should_save:
        print(f"saving step {step + 1}.")
        run.save("checkpoints", {})
    time.sleep(0.05)
"""
PLAIN_DDP = """
import sys, torch

torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
optimizer = torch.optim.SGD(model.parameters())
for _ in range(3):
    optimizer.zero_grad()
    model(torch.randn(4, 2)).sum().backward()
    optimizer.step()
print(f"DDP of {type(model).__module__.partition('.')[0]} with {sys.argv[1:]}")
torch.distributed.destroy_process_group()
"""
FAILING = "raise SystemExit('no data')"


Start = Callable[..., Terminal]


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    with terminals_in(tmp_path) as start:
        yield lambda command, script=WAITING, **options: start(command, script, **options)


@pytest.mark.slow
@pytest.mark.linux
def test_two_hosts_meet_at_one_address_and_save_before_they_end(start: Start) -> None:
    first = start(f"{FIRST} --hosts 2 train.py --quiet --hosts 'a b' -h")
    first.shows("waiting for 1 more of 2 hosts; here so far: 127.0.0.1")
    second = start(first.join, is_fresh=True)
    for host in (first, second):
        host.shows(re.escape("one of 2 with ['--quiet', '--hosts', 'a b', '-h']"))
        host.shows("use a trusted network")
    sockets = first.launcher.net_connections() + second.process.net_connections()
    assert {end.laddr.ip for end in sockets if end.status == "LISTEN"} == {"127.0.0.1"}

    second.process.terminate()
    second.shows("saving")
    second.process.terminate()
    first.allow("done")
    second.allow("saved")
    second.ends(143, "interrupted")
    second.shows("has saved")
    first.ends(2, "the host at 127.0.0.1 has ended the job: it was interrupted")


def the_store_stays_for_a_host_that_finishes_later(start: Start) -> None:
    first = start(f"{FIRST} --hosts 2 --per-host 2 train.py")
    second = start(first.join)
    second.shows("one of 4", times=2)
    start(first.join).ends(2, "has all its hosts")
    first.allow("done")
    first.shows("keeping the store for 127.0.0.1")
    second.allow("done")
    for host in (first, second):
        host.ends(0)


def a_failure_ends_a_fixed_job(start: Start) -> None:
    first = start(f"{FIRST} --hosts 2 --grace 1 train.py")
    start(first.join.replace("--join", "--skip-checks --join"), FAILING).ends(2, "(exit status 1)")
    first.ends(2, "has ended the job: train.py has stopped at rank")
    first.ends(2, "(exit status 1): no data")
    first.shows("killed 1 s after SIGTERM")


def a_second_ctrl_c_kills_the_script(start: Start) -> None:
    host = start(f"{FIRST} --hosts 1 --grace 9999 train.py")
    host.shows("one of 1")
    (script,) = host.launcher.children()
    host.process.send_signal(signal.SIGINT)
    host.shows("saving")
    host.process.send_signal(signal.SIGINT)
    host.ends(130, "interrupted")
    assert until(lambda: not script.is_running() or script.status() == psutil.STATUS_ZOMBIE)


def hosts_come_and_go_around_a_store(start: Start) -> None:
    keeper = start(f"{FIRST} --hosts 1:2 --store-only")
    first = start(keeper.join)
    first.shows("one of 1")
    second = start(keeper.join)
    second.shows("waiting for the script to stop on 127.0.0.1")
    for host in (first, second):
        host.allow("saved")
        host.shows("one of 2")
    first.process.send_signal(signal.SIGHUP)
    first.ends(143)
    first.shows("has saved", times=2)
    second.shows("one of 1")
    second.allow("done")
    second.ends(0)
    keeper.ends(0)


def the_grace_also_holds_when_a_host_joins(start: Start) -> None:
    first = start(f"{FIRST} --hosts 1:2 --grace 1 train.py")  # it is never allowed to finish saving
    first.shows("one of 1")
    start(first.join).shows("one of 2")
    first.shows("killed 1 s after SIGTERM")
    assert "has saved" not in first.output


def a_script_with_a_data_loader_loses_no_step(start: Start) -> None:
    first = start(f"{FIRST} --hosts 1:2 train.py", SAVING)
    first.shows("one of 1")
    second = start(first.join, SAVING)
    assert second.shows(r"one of 2 from step (\d+)\.") == first.shows(r"saving step (\d+)\.")
    second.process.send_signal(signal.SIGINT)
    second.ends(130)
    assert first.shows(r"one of 1 from step (\d+)\.", times=2) == second.shows(r"saving step (\d+)\.")


def a_joiner_whose_script_always_fails_gives_up(start: Start) -> None:
    first = start(f"{FIRST} --hosts 1:2 train.py")
    first.allow("saved")
    first.shows("one of 1")
    start(first.join.replace("--join", "--skip-checks --join"), FAILING).ends(2, "3 times in a row")
    first.shows("one of 1", times=2)
    first.allow("done")
    first.ends(0)


def _stays_out(start: Start, arguments: str, reason: str) -> None:
    first = start("manyhands launch --address 127.0.0.2 --port 0 --hosts 1:2 train.py diloco:period=20 1", TRAINING)
    joiner = start(first.join.replace("diloco:period=20 1", arguments), TRAINING)
    joiner.ends(2, reason)
    joiner.shows("rank 0 is on 127.0.0.1")  # the older host is right, whatever its rank is
    joiner.shows("this host stays out")
    first.allow("done")
    first.ends(0, "one of 1")


def a_joiner_with_another_strategy_stays_out(start: Start) -> None:
    _stays_out(start, "diloco:period=2 1", "the host at 127.0.0.1 has strategy=diloco:period=2:")


def a_joiner_with_another_model_stays_out(start: Start) -> None:
    _stays_out(start, "diloco:period=20 3", "the models differ")


def a_silent_store_ends_the_script(start: Start) -> None:
    keeper = start(f"{FIRST} --hosts 1:2 --store-only --timeout 5")
    host = start(keeper.join, is_fresh=True)  # it must keep torch from printing pages about the store
    host.allow("saved")
    host.shows("one of 1")
    keeper.launcher.suspend()
    host.ends(2, "is lost")
    host.shows("has saved")


def only_a_host_with_the_key_takes_a_seat(start: Start) -> None:
    first = start(f"{FIRST} --hosts 2 --quiet train.py")
    key = re.search(r"--key (\w+)", first.join)
    start(first.join.replace(key[0], "")).ends(2, "lacks the key of the job at 127.0.0.1")
    second = start(f"env MANYHANDS_KEY={key[1]} {first.join.replace(key[0], '')}")
    for host in (first, second):
        host.shows("one of 2")
    assert "MANYHANDS_KEY" not in second.launcher.children()[0].environ()


def an_open_store_is_at_the_address_of_rank_0(start: Start) -> None:
    script = f"import os; print('at', os.environ['MASTER_ADDR']){PLAIN_DDP}"
    first = start("manyhands launch --address 127.0.0.2 --port 0 --hosts 2 --open-store train.py", script)
    for host in (start(first.join.replace("--join", "--address 127.0.0.3 --join"), script), first):
        host.ends(0)
        host.shows("at 127.0.0.2\nDDP of torch")


def a_module_gets_its_strategy_on_both_hosts(start: Start) -> None:
    first = start(f"{FIRST} --hosts 2 --strategy all-reduce --out run -m train --out mine", PLAIN_DDP)
    second = start(first.join, PLAIN_DDP, is_fresh=True)  # its rank gets the patches while it imports torch
    for host in (first, second):
        host.shows(re.escape("DDP of manyhands with ['--out', 'mine']"))
        host.ends(0)
    assert sum((host.folder / "run" / "run.json").exists() for host in (first, second)) == 1


def one_host_stays_on_loopback_and_says_one_line(start: Start) -> None:
    command = "env GLOO_SOCKET_IFNAME=eth9 manyhands launch --hosts 1 --per-host 2 train.py all-reduce 1"
    host, neighbour = start(command, TRAINING), start("manyhands launch --hosts 1 train.py")
    host.shows("one of 2", times=2)
    neighbour.shows("one of 1")
    sockets = [end for process in host.processes() for end in process.net_connections()]
    assert {end.laddr.ip for end in sockets if end.status == "LISTEN"} == {"127.0.0.1"}
    host.allow("done")
    host.ends(0)
    assert re.findall("manyhands: .*", host.output) == ["manyhands: starting train.py in 2 processes without a GPU"]


@pytest.mark.slow
@pytest.mark.linux
@pytest.mark.parametrize(
    "story",
    [
        the_store_stays_for_a_host_that_finishes_later,
        a_failure_ends_a_fixed_job,
        a_second_ctrl_c_kills_the_script,
        hosts_come_and_go_around_a_store,
        the_grace_also_holds_when_a_host_joins,
        a_script_with_a_data_loader_loses_no_step,
        a_joiner_whose_script_always_fails_gives_up,
        a_joiner_with_another_strategy_stays_out,
        a_joiner_with_another_model_stays_out,
        a_silent_store_ends_the_script,
        only_a_host_with_the_key_takes_a_seat,
        an_open_store_is_at_the_address_of_rank_0,
        a_module_gets_its_strategy_on_both_hosts,
        one_host_stays_on_loopback_and_says_one_line,
    ],
)
def test_a_job(story: Callable[[Start], None], start: Start) -> None:
    story(start)


# ---- before the script starts


@pytest.fixture
def refusal(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> Callable[[str], str]:
    monkeypatch.chdir(tmp_path)
    Path("train.py").touch()

    def refusal(options: str) -> str:
        assert main(["launch", *options.split()]) == 2
        (line,) = capsys.readouterr().err.splitlines()
        return line

    return refusal


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ("train.py --hosts 2", "before the script, give --hosts"),
        ("--hosts 2", "name your script"),
        ("--hosts 2 other.py", "no script 'other.py'"),
        ("--hosts 2 python train.py", "without 'python'"),
        ("--hosts 2 json.tool", "to run a module, write -m json.tool"),
        ("--hosts 2 -m", "--module needs a value"),
        ("--hosts 2 -m absent.train", "there is no module 'absent.train'"),
        ("--hosts 2 -m .train", "there is no module '.train'"),
        ("--hosts 2 --module=train.py --lr 1", "'train.py' is a script, not a module"),
        ("--hosts 2 --store-only -m train", "runs no script"),
        ("--hosts 2 --out run train.py", "--out needs --strategy"),
        ("--hosts 2 --strategy streaming-sgd --strategy.period 2 train.py", "as in --strategy streaming-sgd:period=4"),
        pytest.param("--hosts 2 --strategy atuo train.py", "atuo", marks=pytest.mark.slow),
        pytest.param("--hosts 2 --emulate 1Gbit/s --strategy gossip train.py", "gossip", marks=pytest.mark.slow),
        ("--hosts 2 --shares 3:1 train.py", "such as 3,1"),
        ("--hosts 2 --shares 1,nan train.py", "such as 3,1"),
        ("--hosts 3 --shares 3,1 train.py", "2 numbers for 3 hosts"),
        ("--hosts 2 --copy train.py", "add --ssh"),
        ("--join 10.0.0.1 --print train.py", "add --hosts"),
        ("--ssh lab1 --join 10.0.0.1 train.py", "--ssh cannot be combined with --join"),
        pytest.param("--ssh lab1 --env ABSENT train.py", "your shell has no 'ABSENT'", marks=pytest.mark.unix),
        ("--hosts 1:2 --shares 3,1 train.py", "a fixed number"),
        ("--hosts 4:1 train.py", "a range such as 1:4"),
        ("--hosts=0 train.py", "a range such as 1:4"),
        ("--hosts 2 --store-only train.py", "runs no script"),
        ("--join 127.0.0.1 --store-only", "--store-only cannot be combined with --join"),
        ("--hosts 2 --shared-folder train.py", "add --emulate"),
        ("--hosts 2 --address 0.0.0.0 train.py", "not an address of this machine"),
        ("--hosts 2 --emulate 1bit/s train.py", "--emulate must be between"),
        ("--hosts 9999 --emulate 1Gbit/s train.py", "--hosts must be between"),
    ],
)
def test_wrong_options_get_one_line(options: str, expected: str, refusal: Callable[[str], str]) -> None:
    assert expected in refusal(options)


@pytest.mark.linux
def test_a_user_who_cannot_emulate_hosts_learns_what_works_instead(refusal, monkeypatch):
    monkeypatch.setattr("os.geteuid", lambda: 1000)
    message = refusal("--hosts 2 --emulate 1Gbit/s train.py")
    assert "need root, for network namespaces and control groups: start each host in its own terminal" in message


@pytest.mark.slow
def test_a_port_that_is_closed_or_taken_gets_one_line(refusal: Callable[[str], str]) -> None:
    with socket.socket() as taken:
        taken.bind((network.LOOPBACK, 0))
        port = taken.getsockname()[1]
        assert f"cannot reach 127.0.0.1:{port}" in refusal(f"--join 127.0.0.1 --port {port} --wait 1 train.py")
        taken.listen()
        assert "choose another --port" in refusal(f"--hosts 1 --port {port} train.py")


@pytest.mark.slow
def test_other_gpus_strategies_or_versions_get_one_line(
    refusal: Callable[[str], str], monkeypatch: pytest.MonkeyPatch
) -> None:
    server = store.StoreServer(network.LOOPBACK, 0, "secret")
    job = store.JobStore(network.LOOPBACK, server.port, "secret")
    job.admit("auto", has_gpus=True)
    job.announce(range(2, 3))
    monkeypatch.setattr(store.JobStore, "compare_clocks", lambda _: None)
    join = f"--join 127.0.0.1 --port {server.port} --key secret train.py"
    monkeypatch.setattr(device, "gpu_count", lambda: 0)
    assert "would train on CPUs, but the job trains on GPUs" in refusal(join)
    monkeypatch.setattr(device, "gpu_count", lambda: 2)
    assert "this host has no --strategy, but the job has --strategy auto" in refusal(join)
    assert "this host has --strategy all-reduce, but the job has" in refusal(f"--strategy all-reduce {join}")
    assert "this host has --strategy auto --balance, but the job has" in refusal(f"--strategy auto --balance {join}")
    monkeypatch.setattr("platform.system", lambda: "Another")
    assert "use the same system on all hosts" in refusal(join)
    assert "this host has Another" in job.warnings.take_new()[-1]
    for package in ("PyTorch", "manyhands"):
        monkeypatch.setitem(store.VERSIONS, package, "0.0")
        assert f"this host has {package} 0.0, but the job" in refusal(join)
    assert job.roster() == store.Roster()


@pytest.fixture
def interfaces(monkeypatch):
    """The addresses of this machine's interfaces, for the test to fill in. ``wg0`` is a tunnel."""
    interfaces = {}
    for name in ("GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME", "NCCL_NET"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(network, "running_interfaces", interfaces.keys)
    monkeypatch.setattr(network, "interface_names", interfaces.keys)
    monkeypatch.setattr(network, "addresses_of", lambda name: interfaces.get(name, []))
    monkeypatch.setattr(network, "is_tunnel", lambda name: name == "wg0")
    monkeypatch.setattr(network, "is_behind_wsl_nat", lambda: False)
    return interfaces


@pytest.fixture
def printed(capsys):
    """What ``--print`` says for two hosts, on both streams."""

    def printed(options=""):
        assert main(["launch", "--hosts", "2", "--print", *options.split(), "train.py"]) == 0
        return "".join(capsys.readouterr())

    return printed


@pytest.mark.slow
@pytest.mark.unix
@pytest.mark.parametrize(
    ("given", "runner"),
    [
        (["my work/train it.py"], []),
        (["-m", "tool.train"], []),
        (["--strategy", "auto", "--out", "a run", "-m", "tool.train"], ["-m", "manyhands.cli.runner"]),
    ],
    ids=["script", "module", "strategy"],
)
def test_printed_commands_pass_the_arguments_unharmed(given, runner, interfaces, capsys):
    interfaces.update(eth0=["10.0.0.1"])
    command = [*given, "--log", "a b", "--r=16", "--h", "-m", "x", "--", "", "it's $HOME"]
    assert main(["launch", "--hosts", "2", "--print", *command]) == 0
    for_torchrun, said = capsys.readouterr()
    words = shlex.split(for_torchrun)
    options = get_args_parser().parse_args(words[words.index("torchrun") + 1 :])
    assert config_from_args(options)[2] == ["-u", *runner, *command]
    assert shlex.split(re.search("MANYHANDS_KEY=.* srun .* manyhands launch (.*)", said)[1])[-len(command) :] == command
    assert shlex.split(re.search("manyhands launch --join .*", said)[0])[-len(command) :] == command


@pytest.mark.slow
def test_each_rank_gets_the_file_of_your_own_strategy(interfaces, printed, monkeypatch):
    interfaces.update(eth0=["10.0.0.1"])
    monkeypatch.setattr("manyhands.scripts.drop_in.supported.read_ddp_strategy", lambda text: "mine:period=2")
    assert "runner --strategy mine.py:Mine:period=2 train.py" in printed("--strategy mine.py:Mine:period=2")


def test_only_the_user_chooses_a_public_address(interfaces) -> None:
    interfaces.update(docker0=["172.17.0.1"], eth0=["11.0.0.1", "fd00::1", "fe80::1%eth0"], tailscale0=["100.64.0.7"])
    assert addresses.private_address() == "100.64.0.7"
    del interfaces["tailscale0"]
    with pytest.raises(UserError, match="is public"):
        addresses.private_address()


def test_ipv6_is_used_only_without_ipv4(interfaces) -> None:
    interfaces.update(eth0=["fe80::1%eth0"], eth1=["2a00::1", "fe80::2%eth1"])
    with pytest.raises(UserError, match=r"give --address 2a00::1$"):
        addresses.private_address()
    interfaces.update(eth2=["fd00::1"])
    assert addresses.private_address() == "fd00::1"
    interfaces.update(eth3=["10.0.0.1"])
    assert addresses.private_address() == "10.0.0.1"


@pytest.mark.slow
def test_a_second_address_of_an_interface_is_refused_if_the_first_is_public(interfaces, refusal, printed):
    interfaces.update(eth0=["11.0.0.2", "192.168.0.2"])
    assert "would listen at 11.0.0.2 instead of 192.168.0.2" in refusal("--hosts 2 train.py")
    assert "--local-addr 11.0.0.2 " in printed("--address 11.0.0.2")


@pytest.mark.slow
@pytest.mark.parametrize("second", ["10.1.0.2", "fd00::2"])
def test_a_second_address_gets_a_warning_if_the_first_is_private(second, interfaces, printed):
    interfaces.update(eth0=["10.0.0.2", second])
    assert f"would listen at 10.0.0.2 instead of {second}" in printed(f"--address {second}")
    assert "would listen" not in printed()


def test_nccl_would_take_an_alias_for_its_card(interfaces):
    interfaces.update({"eth0": ["11.0.0.2"], "eth0:1": ["192.168.0.2"]})
    addresses.check_ranks_listen_at("192.168.0.2", "eth0:1", has_gpus=False)
    with pytest.raises(UserError, match=r"would listen at 11\.0\.0\.2"):
        addresses.check_ranks_listen_at("192.168.0.2", "eth0:1", has_gpus=True)


@pytest.mark.slow
def test_nccl_gets_exactly_the_interface_and_stays_in_a_tunnel(interfaces, printed, monkeypatch):
    interfaces.update(eth1=["10.0.0.1"], wg0=["10.8.0.1"])
    assert "NCCL_SOCKET_IFNAME==eth1 TORCH" in printed()
    assert "NCCL_SOCKET_IFNAME==wg0 NCCL_NET=Socket " in printed("--address 10.8.0.1")
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "eth1")
    assert "your GLOO_SOCKET_IFNAME=eth1, the ranks may listen elsewhere" in printed("--address 10.8.0.1")
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "wg0")
    assert "NCCL_SOCKET_IFNAME==wg0 NCCL_NET=Socket " in printed("--address 10.0.0.1")
    monkeypatch.setenv("NCCL_SOCKET_IFNAME", "ib0")
    assert "NCCL_SOCKET_IFNAME=ib0 TORCH" in printed()


@pytest.mark.slow
@pytest.mark.linux
def test_a_leftover_choice_of_an_interface_is_overridden_or_named(interfaces, printed, refusal, monkeypatch):
    interfaces.update(lo=["127.0.0.1"], eth0=["10.0.0.1"])
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    assert "with your GLOO_SOCKET_IFNAME=lo, no other machine can join" in printed()
    assert "your GLOO" not in printed("--address 127.0.0.1")
    overridden = printed("--address 10.0.0.1")
    assert "ignoring your GLOO_SOCKET_IFNAME=lo" in overridden
    assert "env GLOO_SOCKET_IFNAME=eth0" in overridden
    monkeypatch.setenv("NCCL_SOCKET_IFNAME", "^docker0,lo")
    assert "ignoring" not in printed("--address 10.0.0.1")
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "eth9")
    assert "eth9 has no address here" in refusal("--hosts 2 train.py")


@pytest.mark.slow
def test_wsl_needs_a_network_that_others_can_reach(interfaces, refusal, printed, monkeypatch):
    interfaces.update(eth0=["172.30.98.229"], wg0=["10.8.0.1"])
    monkeypatch.setattr(network, "is_behind_wsl_nat", lambda: True)
    assert "networkingMode=mirrored" in refusal("--hosts 2 train.py")
    assert "--local-addr 10.8.0.1 " in printed("--address 10.8.0.1")
    assert "--local-addr 127.0.0.1 " in printed("--hosts 1")


@pytest.mark.slow
def test_a_driver_that_cannot_start_cuda_is_named(interfaces, printed, monkeypatch):
    interfaces.update(eth0=["10.0.0.1"])
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    monkeypatch.setattr(torch.version, "cuda", "13.0")
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 2)
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    said = printed("--quiet")
    assert "--nproc-per-node 1 " in said
    assert "the script cannot use a GPU, because the NVIDIA driver" in said
