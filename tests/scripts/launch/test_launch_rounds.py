"""When the agents of ``manyhands launch`` restart their scripts. tests/scripts/launch/test_launch.py has whole jobs."""

from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest
from torch.distributed.elastic.rendezvous.c10d_rendezvous_backend import C10dRendezvousBackend
from torch.distributed.elastic.rendezvous.dynamic_rendezvous import RendezvousTimeout

from manyhands.scripts.job.store import JOB, JobStore, StoreServer
from manyhands.scripts.launch.agent import _Rounds
from manyhands.utils.machine.network import LOOPBACK

pytestmark = [pytest.mark.slow, pytest.mark.linux]


@pytest.fixture
def two_hosts(monkeypatch):
    """The rounds of two hosts that have met in an elastic job."""
    monkeypatch.setenv("TORCH_DISABLE_SHARE_RDZV_TCP_STORE", "1")
    job = JobStore(LOOPBACK, StoreServer(LOOPBACK, 0, "key").port, "key")
    timeout = RendezvousTimeout(last_call=timedelta(milliseconds=1))
    stores = [job.new_connection() for _ in range(2)]
    hosts = [
        _Rounds.from_backend(JOB, store, C10dRendezvousBackend(store, JOB), 2, 3, LOOPBACK, timeout) for store in stores
    ]
    with ThreadPoolExecutor() as threads:
        list(threads.map(_Rounds.next_rendezvous, hosts))
    yield hosts
    for host in hosts:
        host.shutdown()


@pytest.mark.parametrize(("has_finished", "restarts"), [(False, True), (True, False)])
def test_a_host_that_leaves_restarts_the_other_unless_it_has_finished(has_finished, restarts, two_hosts):
    leaving, staying = two_hosts
    assert staying.num_nodes_waiting() == 0  # torchrun now caches a state in which the job is open
    if has_finished:
        leaving.shutdown()
    leaving.depart()
    assert bool(staying.num_nodes_waiting()) == restarts
