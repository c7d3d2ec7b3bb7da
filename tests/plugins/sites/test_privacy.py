"""Differential privacy at sites. Its noise has no seed, so each bound fails by chance less than once in 10⁹ runs."""

import json
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pytest
import torch
from federation import (
    IMPATIENT,
    NAMES,
    PATIENT,
    Federation,
    Killed,
    at_answer,
    die,
    everything,
    finish,
    in_thread,
    own,
    specified,
)
from torch import Tensor, nn

from manyhands import RunView, Specification, Task, lab
from manyhands.nodes.node_setup import NodeSetup
from manyhands.plugins.sites.messages import Done, Packet
from manyhands.plugins.sites.privacy import RELEASES, PrivacyBudget, SecretPrivacy, enforcing
from manyhands.report.findings.summary import guarantee
from manyhands.runs.folder import RunFolder
from manyhands.strategies.fedavg import FedAvg
from manyhands.trainer.runtime import Runtime
from manyhands.updates.privacy import DifferentialPrivacy, epsilon
from manyhands.utils.errors import UserError

ALMOST_NO_NOISE = "privacy=dp:0.5,1e-9"


def network() -> nn.Module:
    return nn.Sequential(nn.Linear(6, 200), nn.ReLU(), nn.Linear(200, 3))


SERVER = Task(model=network)


def site(name: str) -> Task:
    return own(name, model=network)


def final(folder: Path) -> Tensor:
    model = network()
    model.load_state_dict(RunFolder(folder).read_model())
    return nn.utils.parameters_to_vector(model.parameters()).detach()


def initial() -> Tensor:
    return Runtime(lab.prepare(specified("fedavg"), site("north"))).make_learner().initial_weights


def replying(value: float) -> Any:
    """A site that sends this number for all weights, without clipping."""

    def tamper(packet: Packet) -> Sequence[Packet]:
        tensors = tuple([torch.full_like(tensor, value) for tensor in packet.tensors])
        return [packet._replace(tensors=tensors) if packet.kind is Done else packet]

    return tamper


def train(folder: Path, specification: Specification, **tampers: Any) -> Path:
    federation = Federation(folder)
    sites = {name: federation.join(name, site(name), tampers.get(name)) for name in NAMES}
    server = in_thread(federation.serve, specification, IMPATIENT, SERVER)
    finish(server, *(sites[name] for name in NAMES if tampers.get(name) is not absent_site))
    return federation.out


def absent_site(packet: Packet) -> Sequence[Packet]:
    return at_answer(1, die)(packet)


@pytest.mark.slow
def test_the_seed_does_not_give_the_noise(tmp_path: Path) -> None:
    specification, zeros = specified("fedavg:privacy=dp:0.5,1.2", 1), dict.fromkeys(NAMES, replying(0.0))
    one, other = (final(train(tmp_path / name, specification, **zeros)) - initial() for name in "ab")
    for noise in (one, other):
        assert noise.std().item() == pytest.approx(0.5 * 1.2 / 3, rel=0.12)
    assert abs(torch.cosine_similarity(one, other, dim=0)) < 0.16
    assert RunView.read(tmp_path / "a" / "real").facts["epsilon"] == epsilon(1.2, 1.0, 1, 1e-5)
    with pytest.raises(UserError, match="its cohorts and noise were secret"):
        lab.replay(tmp_path / "a" / "real", task=site("north"))


@pytest.mark.slow
@pytest.mark.parametrize("value", [1.0, 3e38])
def test_the_server_clips_and_gives_each_site_the_same_weight(tmp_path: Path, value: float) -> None:
    specification = specified(f"fedavg:{ALMOST_NO_NOISE}", 1)
    out = train(tmp_path, specification, north=replying(value), south=replying(0.0), west=absent_site)
    assert (final(out) - initial()).norm().item() == pytest.approx(0.5 / 3, rel=1e-4)


@pytest.mark.slow
def test_without_noise_it_is_the_simulated_method(tmp_path: Path) -> None:

    specification = specified(f"scaffold:{ALMOST_NO_NOISE}")
    simulated = lab.train(specification, task=everything(model=network), out=tmp_path / "simulated")
    torch.testing.assert_close(final(train(tmp_path, specification)), final(simulated))


@pytest.mark.slow
def test_the_model_does_not_reveal_how_many_sites_replied(tmp_path: Path) -> None:
    """FedDyn multiplies the noisy mean by the share of sites that replied, which the size of the noise would show."""
    specification, some = specified(f"feddyn:{ALMOST_NO_NOISE}", 1), {"north": replying(1.0), "south": replying(0.0)}
    present = train(tmp_path / "present", specification, **some, west=replying(0.0))
    absent = train(tmp_path / "absent", specification, **some, west=absent_site)
    torch.testing.assert_close(final(absent), final(present))


def test_cohorts_are_secret_and_have_the_rate_of_the_accountant(tmp_path: Path) -> None:
    specification = replace(specified("fedavg:fraction=0.3,privacy=dp:1,1"), workers=20_000)
    strategy: Any = enforcing(specification, RunFolder(tmp_path))

    @dataclass
    class Server:
        workers = range(20_000)
        setup = NodeSetup(samples_per_worker=())
        seed = 0

    def cohort() -> list[int]:
        with pytest.raises(StopIteration) as end:
            strategy.choose(Server(), 0).send(None)
        return end.value.value[0]

    one, other = cohort(), cohort()
    assert len(one) == pytest.approx(6000, abs=450)
    assert len(set(one) & set(other)) == pytest.approx(1800, abs=300)


@pytest.mark.slow
def test_a_round_that_is_repeated_after_a_crash_counts_again(tmp_path: Path) -> None:
    specification, federation = specified("fedavg:privacy=dp:0.5,2", 3), Federation(tmp_path)

    def kill(row: dict[str, Any]) -> None:
        if row["completed"] == 2:  # the sites have tested this model, but it has no checkpoint yet
            raise Killed

    sites = [federation.join(name, site(name)) for name in NAMES]
    with pytest.raises(Killed):
        federation.serve(specification, PATIENT, SERVER, kill)
    finish(in_thread(federation.serve, specification, PATIENT, SERVER), *sites)
    facts = RunView.read(federation.out).facts
    assert (facts["repeated_rounds"], facts["epsilon"]) == (1, epsilon(2.0, 1.0, 4, 1e-5))


@pytest.mark.slow
def test_the_budget_survives_any_number_of_crashes(tmp_path: Path) -> None:
    class Folder(RunFolder):
        def read_run(self) -> dict[str, Any]:
            return self.read_json("run.json")

    folder, privacy = Folder(tmp_path), DifferentialPrivacy(1.0, 1.0)
    folder.write_json("run.json", {"facts": {}})
    for numbers in ([0], [0, 1, 2], [1], [2, 3]):
        budget = PrivacyBudget(folder, privacy, rate=1.0 if numbers[0] < 2 else 0.5, rounds=4)
        for number in numbers:
            budget.spend(number)
    facts = folder.read_run()["facts"]
    assert json.loads((tmp_path / RELEASES).read_text()) == {"releases": 7}
    assert facts["epsilon_if_cohorts_are_known"] == epsilon(1.0, 1.0, 7, 1e-5) > facts["epsilon"]
    assert "against anyone who sees which sites take part" in guarantee(facts)


def test_a_reply_that_is_not_finite_counts_as_zero() -> None:
    reply = (torch.tensor([1.0, torch.nan]), torch.ones(2))
    assert not torch.cat(SecretPrivacy(1.0, 1.0, spend=print).clip_reply(reply)).any()


@dataclass(frozen=True)
class OwnPrivacy(DifferentialPrivacy):
    """It may draw from the seed."""


@dataclass(frozen=True, kw_only=True)
class OwnAggregate(FedAvg):
    def aggregate(self, node: Any, replies: Any) -> Any:
        return replies[0].tensors


@pytest.mark.parametrize(
    ("specification", "complaint"),
    [
        (specified("fedavg:secure=true"), "only simulates the costs of secure aggregation"),
        (specified("fedavg:privacy=dp:1,1", until=0.9), "--until lets results without noise choose the model"),
        (specified("fedavg:privacy=dp:1,1", patience=2), "--patience lets results"),
        (specified("fedavg:privacy=dp:1,1", keep="best"), "--keep best lets results"),
        (replace(specified("fedavg"), strategy=FedAvg(privacy=OwnPrivacy(1.0, 1.0))), "draws its noise from the seed"),
        (
            replace(specified("fedavg"), strategy=OwnAggregate(privacy=DifferentialPrivacy(1.0, 1.0))),
            "has its own method 'aggregate'",
        ),
    ],
)
def test_what_would_only_pretend_is_refused(specification: Specification, complaint: str) -> None:
    with pytest.raises(UserError, match=complaint):
        lab.prepare(replace(specification, cluster=PATIENT), SERVER)


@pytest.mark.parametrize(
    "name", ["fedavg", "fedprox", "fedsgd", "fedopt", "scaffold", "feddyn", "fedper", "ditto", "moon"]
)
def test_the_built_in_methods_keep_the_guards(name: str) -> None:
    experiment = lab.prepare(replace(specified(f"{name}:privacy=dp:1,1"), cluster=PATIENT), SERVER)
    assert enforcing(experiment.specification, RunFolder(Path("nowhere"))).privacy.enforced
