"""In launchers that import this, a job of ``--ssh`` that lacks machines calls them every two seconds, not ten."""

from manyhands.scripts.ssh import machines, supervisor  # noqa: F401 (the supervisor keeps the usual pause)

machines.PAUSE = 2.0
