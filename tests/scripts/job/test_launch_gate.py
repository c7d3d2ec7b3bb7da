"""Only those who have a job's key reach its stores."""

import os
import pickle
import socket
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest
from torch.distributed import TCPStore
from torch.distributed.elastic.rendezvous.c10d_rendezvous_backend import C10dRendezvousBackend

from manyhands.scripts.job import gate
from manyhands.scripts.job.store import JOB, JobStore, LocalTimeBackend, StoreServer
from manyhands.utils.errors import RunError, UserError
from manyhands.utils.machine import network
from manyhands.utils.machine.network import LOOPBACK

pytestmark = pytest.mark.slow


@pytest.fixture
def server():
    return StoreServer(LOOPBACK, 0, "right")


@pytest.fixture
def job(server):
    return JobStore(LOOPBACK, server.port, "right")


def test_the_store_needs_the_key(server, job):
    job.write("value", large := "x" * 10**6)
    assert job.read("value") == large
    assert JobStore(LOOPBACK, server.port, "right").read("value") == large
    for key in ("", "wrong", "ríght"):
        with pytest.raises(UserError, match="lacks the key"):
            JobStore(LOOPBACK, server.port, key)


def test_a_guest_without_the_key_is_closed_out_and_a_silent_one_blocks_nobody(server):
    with socket.create_connection((LOOPBACK, server.port)), socket.create_connection((LOOPBACK, server.port)) as guest:
        guest.sendall(bytes(3 * gate.SIZE))
        network.receive_exactly(guest, 2 * gate.SIZE)
        assert guest.recv(1) == b""
        assert not server._stores
        assert JobStore(LOOPBACK, server.port, "right").read("value") is None


def test_each_start_of_the_script_has_an_empty_store(job):
    entrance = job.new_entrance()
    for entrance.store_number in (1, 2):
        store = TCPStore(LOOPBACK, entrance.port)
        assert store.add("starts", 1) == 1
    assert not job.new_connection().check(["starts"])


@pytest.mark.linux
def test_nobody_can_go_around_the_gate(server, job):
    with pytest.raises(TimeoutError):
        socket.create_connection((LOOPBACK, server._stores[0].port), 0.2)
    assert job.read("value") is None


@pytest.mark.linux
@pytest.mark.parametrize("family", [socket.AF_INET, socket.AF_INET6])
def test_an_entrance_is_closed_to_other_users(family, job, monkeypatch):
    other_user = os.geteuid() + 1
    monkeypatch.setattr(os, "geteuid", lambda: other_user)
    with socket.socket(family) as client:
        client.connect((LOOPBACK if family == socket.AF_INET else f"::ffff:{LOOPBACK}", job.new_entrance().port))
        assert client.recv(1) == b""


def test_only_the_classes_of_a_rendezvous_are_unpickled(job, tmp_path):
    class Folder:
        def __reduce__(self):
            return os.mkdir, (str(tmp_path / "made"),)

    C10dRendezvousBackend(job.new_connection(), JOB).set_state(pickle.dumps(Folder()))
    for read in (job.roster, LocalTimeBackend(job.new_connection(), timedelta()).get_state):
        with pytest.raises(RunError, match="mkdir"):
            read()
    assert not (tmp_path / "made").exists()


@pytest.mark.unix
def test_hosts_that_share_a_home_and_start_at_once_get_one_private_key(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    with ThreadPoolExecutor(8) as threads:
        (key,) = set(threads.map(lambda _: gate.key_of_user(), range(8)))
    (file,) = (tmp_path / "manyhands-jobs").iterdir()
    assert (file.read_text(), file.stat().st_mode & 0o777) == (key, 0o600)
