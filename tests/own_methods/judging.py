"""Short forms of the built-in exercises."""

from dataclasses import replace

from manyhands.exercises import load_exercise


def in_one_run(name, variant=""):
    """Return an exercise with only its first run or one variant, and only the criteria of all runs."""
    exercise = load_exercise(name)
    criteria = {name: criterion for name, criterion in exercise.criteria.items() if criterion.in_variants}
    run = {**exercise.run, **(exercise.variants[variant] if variant else {})}
    return replace(exercise, run=run, variants={}, hidden=(), criteria=criteria)
