"""Sites refuse the hooks of a federated method that they cannot serve."""

from dataclasses import replace

import pytest
from federation import PATIENCE, Federation, Killed, in_thread, specified

from manyhands import RunError, UserError
from manyhands.strategies import STRATEGIES, FedAvg


class Reporting(FedAvg):
    async def client(self, node, received):
        return *await super().client(node, received), {"age": 61}


class Clustered(FedAvg):
    def tested_weights(self, node, client):
        return node.weights


def test_values_beside_an_update_do_not_leave_a_site(tmp_path, monkeypatch):
    monkeypatch.setitem(STRATEGIES, Reporting.name, Reporting)
    federation = Federation(tmp_path, ["north"])
    server = in_thread(federation.serve, specified(Reporting.name, workers=1))
    with pytest.raises(RunError, match="sends age beside its update"):
        federation.take_part("north")
    federation.kill_server()
    assert isinstance(server.exception(PATIENCE), Killed)


def test_the_server_refuses_several_tested_models(tmp_path):
    with pytest.raises(UserError, match="defines tested_weights"):
        Federation(tmp_path).serve(replace(specified("fedavg"), strategy=Clustered()))
