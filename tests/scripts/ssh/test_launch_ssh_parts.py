"""Small parts of ``manyhands launch --ssh``. tests/scripts/ssh/test_launch_ssh.py has whole jobs."""

import os
import socket

import pytest

from manyhands.scripts.job.descriptions import HostDescription, describe_hosts
from manyhands.scripts.launch.script_command import shares_of_ranks
from manyhands.scripts.ssh import variables
from manyhands.scripts.ssh.channel import MARK, KeeperChannel
from manyhands.scripts.ssh.host_list import read_hosts
from manyhands.scripts.ssh.tunnel import TunnelEnd
from manyhands.utils.errors import UserError
from manyhands.utils.machine import network


@pytest.mark.parametrize(
    ("text", "hosts"),
    [
        ("worker-1 slots=4\nworker-2 slots=2\n", [("worker-1", 4), ("worker-2", 2)]),
        ("# MPI\n\na slots = 2 max_slots=8 # fast\r\nme@b max-slots=3\nc", [("a", 2), ("me@b", 3), ("c", None)]),
        ("\ufeffa:2\nb\nb\n", [("a", 2), ("b", 2)]),
        ("fd00::2\nssh://me@a:2222", [("fd00::2", None), ("ssh://me@a:2222", None)]),
    ],
    ids=["deepspeed", "open mpi", "mpich", "colons"],
)
@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
def test_host_files(text, hosts, encoding, tmp_path):
    (tmp_path / "hosts").write_bytes(text.encode(encoding))
    assert read_hosts(str(tmp_path / "hosts")) == hosts


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("a,-oProxyCommand=x", "which is no host"),
        ("a;b", "which is no host"),
        ("$(b)@a", "which is no host"),
        ("lab[1-4]", "which is no host"),
        ("lab1,2", "'2', which is no host"),
        ("ssh://a:99999", "which is no host"),
        ("lab1:two", "which is no host"),
        ("a:2 slots=3", "slots twice"),
        pytest.param(",".join(f"a{number}" for number in range(301)), "at most 300 hosts", id="many"),
        ("a b", "has 'b' after a host"),
        ("a:2222", "write ssh://a:2222"),
        ("a:22", "write ssh://a:22"),
        ("a:0", "0 slots"),
        ("a,b,a", "names a twice"),
        (",", "names no host"),
        ("absent.txt", "no host file"),
    ],
)
def test_wrong_hosts_are_refused(text, expected):
    with pytest.raises(UserError, match=expected):
        read_hosts(text)


def test_a_long_host_file_is_not_cut(tmp_path):
    (tmp_path / "hosts").write_text(f"a\n{'#' * 1_000_000}\nb")
    with pytest.raises(UserError, match="too large"):
        read_hosts(str(tmp_path / "hosts"))


def test_settings_of_libraries_travel_but_no_secret(monkeypatch):
    travelling = {"NCCL_DEBUG": "WARN", "TORCH_LOGS": "+all", "HF_ENDPOINT": "https://mirror", "HF_TOKENIZER_DIR": "a"}
    staying = {"HF_TOKEN": "a", "HF_API_KEY": "a", "HF_PROXY": "http://me:secret@proxy", "HF_OTHER": "hf_" + 34 * "a"}
    monkeypatch.setattr("os.environ", travelling | staying | {"CUDA_VISIBLE_DEVICES": "1"})
    assert variables.library_variables() == travelling


def test_a_host_skips_the_name_of_an_interface_that_it_lacks(monkeypatch, tmp_path):
    monkeypatch.setattr(variables.network, "interface_names", lambda: ["lo", "eth0"])
    for choice in ("eth", "=eth0,ib0", "^docker"):
        fitting = {"NCCL_SOCKET_IFNAME": choice, "HF_HOME": str(tmp_path / "new" / "cache")}
        assert variables.fitting_this_host(fitting) == fitting
    assert not variables.fitting_this_host({"NCCL_SOCKET_IFNAME": "wlan0"})


@pytest.fixture
def channels():
    (incoming, outgoing), (other_incoming, other_outgoing) = os.pipe(), os.pipe()
    yield KeeperChannel(incoming, other_outgoing), KeeperChannel(other_incoming, outgoing), outgoing
    for pipe in (incoming, outgoing, other_incoming, other_outgoing):
        os.close(pipe)


@pytest.mark.unix
def test_a_channel_skips_what_a_login_prints_and_notices_silence(channels):
    receiver, sender, pipe = channels
    os.write(pipe, b"Welcome\n\xff[1, 2]\nno end of line: ")
    sender.send("block", {"é": 1}, payload := b"\n" + MARK + b'["out", "", 0]\n')
    assert receiver.receive() == ("block", {"é": 1}, payload)
    with pytest.raises(TimeoutError):
        receiver.receive(0)


@pytest.mark.unix
def test_a_tunnel_carries_a_connection_in_both_directions_to_its_end(channels):
    def deliver(channel, end, count):
        for _ in range(count):
            end.deliver(channel.receive())

    near, far, _ = channels
    near_end, far_end = TunnelEnd(near), TunnelEnd(far)
    with network.listen(0) as store, socket.create_connection((network.LOOPBACK, near_end.listen(3))) as client:
        far_end.store_port = store.getsockname()[1]
        client.sendall(b"?")
        deliver(far, far_end, 1)
        with store.accept()[0] as server:
            assert server.recv(9) == b"?"
            server.sendall(b"!")
        deliver(near, near_end, 2)
        assert (client.recv(9), client.recv(9)) == (b"!", b"")
    assert far.receive() == ("tunnel", [3, 0], b"")


def test_many_hosts_take_a_few_lines():
    hosts = [HostDescription(f"lab{number}", "1 process on 1 GPU", 1, (1e7 + number, 1e-3)) for number in range(60)]
    hosts += [HostDescription(f"big{gpus}", f"{gpus} processes on {gpus} GPUs", gpus) for gpus in (2, 3, 4)]
    assert list(describe_hosts(hosts)) == [
        "60 hosts each have 1 process on 1 GPU: lab0, lab1, lab2 and 57 more",
        "1 host has 2 processes on 2 GPUs: big2",
        "2 hosts each have other devices: big3, big4",
        "lab0 has the slowest link: 80 Mbit/s, round trip 1 ms",
    ]


def test_the_share_of_a_larger_host_is_divided_among_its_ranks():
    assert shares_of_ranks([1, 6], host_sizes=[1, 3]) == [1, 2, 2, 2]
    assert shares_of_ranks([1, 2, 3, 4], host_sizes=[1, 3]) == [1, 2, 3, 4]
    assert shares_of_ranks([1, 6], host_sizes=[2, 2]) == [1, 6]
    with pytest.raises(UserError, match="3 numbers for 2 hosts with 4 ranks"):
        shares_of_ranks([1, 2, 3], host_sizes=[1, 3])
