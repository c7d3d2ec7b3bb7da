"""The command that lets one other machine through this machine's firewall. Nothing here changes a rule."""

import json
import os
import platform
import shutil
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

from manyhands.utils.processes import shell

UFW_SETTINGS = Path("/etc/ufw/ufw.conf")
DOCKER_MARK = Path("/.dockerenv")
WSL_CREATOR = "{40E0AC32-46A5-438A-A0B2-2B479E8F2E90}"
"""the name of WSL in the firewall of Hyper-V"""


def is_wsl() -> bool:
    """Ask the kernel too, because ``sudo`` drops the variable. Docker's containers on that kernel are not WSL."""
    if "WSL_DISTRO_NAME" in os.environ:
        return True
    return "microsoft" in platform.release().lower() and not DOCKER_MARK.exists()


def rule_for(peer: str) -> str:
    """Return the command that admits TCP connections from this IP address to this machine."""
    if rule := rule_of_active_firewall(peer):
        return rule
    inbound = "-DisplayName manyhands -Direction Inbound -Protocol TCP -Action Allow"
    if sys.platform == "win32":  # a cancelled prompt leaves rules that block the program, and these win
        program = _own_program().replace("'", "''")
        return (
            f"Get-NetFirewallApplicationFilter | Where-Object Program -eq '{program}' | Get-NetFirewallRule | "
            "Where-Object Action -eq Block | Remove-NetFirewallRule; "
            f"New-NetFirewallRule {inbound} -RemoteAddress {peer}  # in PowerShell, as administrator"
        )
    if sys.platform == "darwin":  # its firewall knows programs, but no peers
        tool, program = "/usr/libexec/ApplicationFirewall/socketfilterfw", _own_program()
        return shell.join(["sudo", tool, "--add", program, "--unblockapp", program])
    if is_wsl():
        return (
            f"New-NetFirewallHyperVRule {inbound} -VMCreatorId '{WSL_CREATOR}' -RemoteAddresses {peer}  "
            "# in Windows' PowerShell, as administrator"
        )
    if shutil.which("iptables", path=os.pathsep.join([os.environ.get("PATH", ""), "/usr/sbin"])):
        return _iptables_rule(peer)
    return _nftables_rule(peer, "inet filter input")


def advice_for_other_machine(peer: str) -> str:
    """Say how a machine whose system is unknown admits this address."""
    return (
        f"'launch' there prints the rule for a firewall of Linux, such as '{_ufw_rule(peer)}'. In Windows, WSL or "
        "macOS, allow incoming connections to Python, and remove the rules that block it"
    )


def _own_program() -> str:
    """Return the file that runs. In a framework build or a virtual environment, ``sys.executable`` only starts it."""
    import psutil

    with suppress(psutil.Error, OSError):  # psutil passes on the errors of Windows that it does not know
        return str(psutil.Process().exe())
    return os.path.realpath(sys.executable)


def rule_of_active_firewall(peer: str) -> str:
    """Empty unless a firewall of Linux is known to be on. Only root can see those of nftables and iptables."""
    if sys.platform != "linux":
        return ""
    with suppress(OSError):
        if b"ENABLED=yes" in UFW_SETTINGS.read_bytes().splitlines():
            return _ufw_rule(peer)
    if _output_of("systemctl", "is-active", "firewalld") == "active":
        family = "ipv6" if ":" in peer else "ipv4"
        rule = f"rule family={family} source address={peer} protocol value=tcp accept"
        return f"sudo firewall-cmd --add-rich-rule='{rule}'"
    rules = []
    for chain in _input_chains("ip6" if ":" in peer else "ip"):
        is_of_iptables = chain.endswith(" filter INPUT")
        rules.append(_iptables_rule(peer) if is_of_iptables else _nftables_rule(peer, chain))
    return " && ".join(rules)


def _input_chains(family: str) -> list[str]:
    """The chains of nftables that may drop an arriving packet. Each of them must accept it."""
    try:
        entries = json.loads(_output_of("nft", "--json", "--terse", "list", "ruleset"))["nftables"]
    except ValueError:
        return []
    with_rules = {"{family} {table} {chain}".format_map(entry["rule"]) for entry in entries if "rule" in entry}
    names = []
    for chain in (entry["chain"] for entry in entries if "chain" in entry):
        name = "{family} {table} {name}".format_map(chain)
        filters_input = (chain.get("type"), chain.get("hook")) == ("filter", "input")
        may_drop = chain.get("policy") == "drop" or name in with_rules
        if filters_input and may_drop and chain["family"] in (family, "inet"):
            names.append(name)
    return names


def _ufw_rule(peer: str) -> str:
    return f"sudo ufw allow proto tcp from {peer}"


def _iptables_rule(peer: str) -> str:
    tool = "ip6tables" if ":" in peer else "iptables"
    return f"sudo {tool} -I INPUT -p tcp -s {peer} -j ACCEPT"


def _nftables_rule(peer: str, chain: str) -> str:
    family = "ip6" if ":" in peer else "ip"
    return f"sudo nft insert rule {chain} {family} saddr {peer} meta l4proto tcp accept"


def _output_of(*command: str) -> str:
    try:
        return subprocess.run(command, capture_output=True, errors="replace", timeout=2, check=False).stdout.strip()
    except OSError, subprocess.TimeoutExpired:
        return ""
