"""The error for a machine that cannot emulate hosts. Each command has its own way to do without them."""

from manyhands.utils.errors import UserError

WITHOUT_HOSTS = "remove --cluster.hosts to run the processes over this machine's loopback"


class CannotEmulate(UserError):
    """The ``advice`` is for the commands that have ``--cluster``."""

    def __init__(self, problem: str, advice: str = WITHOUT_HOSTS) -> None:
        super().__init__(problem, advice=advice)
