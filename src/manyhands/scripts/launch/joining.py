"""A host's way into a job that another one has begun."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import TypeVar

from manyhands.clusters.link_speed import PATIENCE
from manyhands.scripts.job import addresses
from manyhands.scripts.job.settings import HostSettings
from manyhands.scripts.job.store import JobStore, why_unreachable
from manyhands.scripts.job.supervision import Supervision
from manyhands.scripts.launch.checks import LONGEST_CHECK, HostChecks, check_packets_to_store
from manyhands.scripts.launch.fingerprint import ScriptFingerprint
from manyhands.scripts.launch.host import FAREWELL, NO_ANSWER
from manyhands.utils.config.units import format_seconds
from manyhands.utils.errors import UserError
from manyhands.utils.machine import firewall, network
from manyhands.utils.processes.threads import in_background
from manyhands.utils.pytorch import device
from manyhands.utils.terminal import terminal

T = TypeVar("T")


class JoinRequest:
    """Connects to the store of ``--join``, within ``wait`` seconds. Each step raises UserError for an obstacle.

    ``supervision``: if ``--ssh`` has started this host. The store is then known to listen already.
    """

    def __init__(self, name: str, port: int, key: str, wait: float, supervision: Supervision | None) -> None:
        self._store_at, self._key, self._wait = (addresses.resolve(name, "--join"), port), key, wait
        if not supervision:
            self._wait_for_port()
        self._address = addresses.address_towards(self._store_at[0])
        way_to_store = (network.LOOPBACK, supervision.tunnel_port) if supervision else self._store_at
        self.store = self._ask(lambda: JobStore(*way_to_store, key))

    def _wait_for_port(self) -> None:
        error = why_unreachable(*self._store_at, min(PATIENCE, self._wait))
        if error and self._wait > PATIENCE:
            if not isinstance(error, ConnectionRefusedError):  # otherwise, the first host is probably still starting
                terminal.warn([f"still trying, but {self._explain(error)}"], always=True)
            error = why_unreachable(*self._store_at, self._wait - PATIENCE)
        if error:
            raise UserError(self._explain(error))

    def _explain(self, error: OSError) -> str:
        advice = firewall.advice_for_other_machine(addresses.address_towards(self._store_at[0]))
        return (
            f"cannot reach {addresses.endpoint(*self._store_at)} ({error.strerror or error}): start 'manyhands launch "
            "--hosts N' there first, in Docker with --network host, and use the address that it prints. If it runs, "
            f"let this host through its firewall: {advice}"
        )

    def _ask(self, question: Callable[[], T], more_seconds: float = 0.0) -> T:
        try:
            return in_background(question).result(self._wait + more_seconds)
        except (*NO_ANSWER, OSError):
            raise UserError(
                f"no 'manyhands launch' of this version answers at {addresses.endpoint(*self._store_at)}: check the "
                "address and the --port"
            ) from None

    @contextmanager
    def telling_refusal(self) -> Iterator[None]:
        """Show a UserError of this block at the job's hosts too. They go on waiting, so that this one can return."""
        try:
            yield
        except UserError as error:
            warning = f"{self._address} could not join, and reports: {error}"
            with suppress(*NO_ANSWER, OSError):  # with a new connection, because the first may hang on a large packet
                in_background(lambda: JobStore(*self._store_at, self._key).warnings.post(warning)).result(FAREWELL)
            raise

    def read_hosts(self, *, tries_network: bool) -> range:
        """The numbers of hosts with which the job runs."""
        hosts = self._ask(self.store.read_hosts)
        if tries_network:
            self._ask(lambda: check_packets_to_store(self.store, self._address), LONGEST_CHECK)
        return hosts

    def enter(self, settings: HostSettings, script: ScriptFingerprint, *, tries_network: bool) -> HostChecks:
        checks = self._ask(lambda: self._admit(settings), PATIENCE)
        try:
            self._ask(lambda: checks.enter(script, tries_network=tries_network), checks.arrival * LONGEST_CHECK)
        except BaseException:
            with suppress(*NO_ANSWER):
                in_background(checks.leave).result(FAREWELL)
            raise
        return checks

    def _admit(self, settings: HostSettings) -> HostChecks:
        store = self.store
        store.check_run_id(settings.agent.run_id)
        store.compare_clocks()
        if store.roster().is_running and not settings.is_elastic:
            raise UserError(
                f"the job at {store.where} has all its hosts: to let more join, start it with a range of --hosts"
            )
        arrival = store.admit(settings.strategy, has_gpus=device.gpu_count() > 0)
        if lead := abs(store.clock_lead.total_seconds()):
            store.warnings.post(
                f"the clocks of {self._store_at[0]} and {settings.address} differ by {format_seconds(lead)}. This "
                "does no harm, but do not change them while the job runs"
            )
        return HostChecks(settings, store, arrival)
