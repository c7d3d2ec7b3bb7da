"""Finds the line of the script that a message is about."""

from manyhands.utils.processes.call_stack import calls_of


def script_line() -> str:
    """Return the innermost running line of the user's own code, such as " at train.py:12"; empty if there is none."""
    return next((f" at {call}" for call in calls_of() if call.is_users), "")
