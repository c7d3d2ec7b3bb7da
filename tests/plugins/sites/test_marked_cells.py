"""Over real WebSockets, no error, warning or traceback of a site brings one of its cells to the server."""

import logging
import subprocess
import warnings
from datetime import timedelta
from pathlib import Path

import pytest
from federation import finish, in_thread, states
from websockets.protocol import Protocol

import forked
from manyhands.plugins.sites.at_site import joining
from manyhands.plugins.sites.at_site.site_worker import SiteWorker
from manyhands.plugins.sites.invitations import Keys
from manyhands.utils.errors import RunError, UserError
from ports import free_port
from waiting import PATIENCE

pytestmark = pytest.mark.slow

MARK = "MARKED"
FAILURES = {"south": UserError, "west": RunError, "east": KeyError}
SERVER = "train --task table/logistic --strategy fedavg --rounds 2 --cluster sites --cluster.grace 0 --out run"


@pytest.fixture
def server(tmp_path, monkeypatch):
    """It has its own process and folder, so that its output is apart from that of the sites."""
    monkeypatch.chdir(tmp_path)
    Path("server").mkdir()
    address = {"host": "127.0.0.1", "port": free_port()}
    for name in ("north", *FAILURES):
        Keys(Path("server/server-keys")).invite(name, address, timedelta(1), Path(f"{name}.invite"))
    command = [*forked.python(), "-m", "manyhands", *SERVER.split()]
    with (
        Path("server/output").open("w") as output,
        subprocess.Popen(command, cwd="server", stdout=output, stderr=output) as process,
    ):
        yield process
        process.kill()


@pytest.fixture
def frames(monkeypatch):
    """All that the sites send, before TLS. That includes their reasons for closing a connection."""
    sent, usual = [], Protocol.send_frame
    monkeypatch.setattr(Protocol, "send_frame", lambda own, frame: sent.append(bytes(frame.data)) or usual(own, frame))
    return sent


def join(name, dose="1.5"):
    rows = [f"{MARK}-{row},{row / 4},{'ab'[row % 2]},{'xy'[row % 2]}" for row in range(40)]
    Path(f"{name}.csv").write_text("\n".join(["patient,dose,ward,label", f"{MARK},{dose},{MARK},x", *rows]))
    return in_thread(joining.join, f"{name}.invite", task=f"{name}.csv/logistic:categories=ward+label")


@pytest.mark.filterwarnings(f"ignore:{MARK}")
def test_the_mark_is_nowhere_at_the_server(server, frames, monkeypatch, capsys):
    def careless(worker, order):
        warnings.warn(MARK, stacklevel=1)
        logging.getLogger("mine").error(MARK)
        if failure := FAILURES.get(worker._runtime.task.name.partition(".")[0]):
            raise failure(MARK)
        return usual(worker, order)

    usual = SiteWorker.work
    monkeypatch.setattr(SiteWorker, "work", careless)
    assert f"'{MARK}' in 'dose' is not a number" in str(join("north", dose=MARK).exception(PATIENCE))
    north, failing = join("north"), list(map(join, FAILURES))
    finish(north)

    assert server.wait(PATIENCE) == 0
    assert all(MARK in str(site.exception(PATIENCE)) for site in failing)
    assert f"'{MARK}' in 'ward' is not one of" in capsys.readouterr().err
    assert "its own output says why" in states(Path("server/run"))["south"]["why"]
    for content in (frames, [file.read_bytes() for file in Path("server").rglob("*") if file.is_file()]):
        assert b"its own output says why" in b"".join(content)
        assert MARK.encode() not in b"".join(content).upper()
