"""The remedies for firewalls suit the system on which they are run."""

import shlex
from types import SimpleNamespace

import pytest

from manyhands.utils.machine import firewall


@pytest.fixture
def rule_on(monkeypatch):
    def rule(system, program):
        monkeypatch.setattr("psutil.Process", lambda: SimpleNamespace(exe=lambda: program))
        with monkeypatch.context() as patch:
            patch.setattr("sys.platform", system)
            return firewall.rule_for("10.0.0.2")

    return rule


def test_windows_first_removes_the_rules_that_block_the_real_program(rule_on):
    removal, allowance = rule_on("win32", r"C:\Users\O'Neil\python.exe").split("; ")
    assert r"Program -eq 'C:\Users\O''Neil\python.exe'" in removal
    assert removal.endswith("Action -eq Block | Remove-NetFirewallRule")
    assert allowance.startswith("New-NetFirewallRule")


def test_a_mac_admits_the_program_that_listens(rule_on):
    program = "/Library/My Frameworks/Python.app/Contents/MacOS/Python"
    assert shlex.split(rule_on("darwin", program))[2:] == ["--add", program, "--unblockapp", program]


@pytest.mark.parametrize(
    ("release", "is_docker", "is_wsl"),
    [("6.6.87.2-microsoft-standard-WSL2", False, True), ("6.6.87.2-microsoft", True, False), ("6.8.0", False, False)],
)
def test_wsl_is_known_under_sudo(release, is_docker, is_wsl, monkeypatch, tmp_path):
    monkeypatch.delenv("WSL_DISTRO_NAME", raising=False)
    monkeypatch.setattr("platform.release", lambda: release)
    monkeypatch.setattr(firewall, "DOCKER_MARK", tmp_path if is_docker else tmp_path / "missing")
    assert firewall.is_wsl() == is_wsl


def test_the_advice_for_another_machine_does_not_depend_on_this_one(monkeypatch):
    advice = firewall.advice_for_other_machine("10.0.0.2")
    monkeypatch.setenv("WSL_DISTRO_NAME", "Ubuntu")
    assert firewall.advice_for_other_machine("10.0.0.2") == advice
    assert all(system in advice for system in ("ufw allow proto tcp from 10.0.0.2", "Windows", "macOS"))
