"""Write tables of fictional patients: one for each of three hospitals, and new.csv.

examples/patients.csv is a copy of new.csv.
"""

import random
from pathlib import Path


def write(file, rows, mean_age, pains):
    lines = ["age,pressure,smoker,pain,diagnosis"]
    for _ in range(rows):
        age, pressure = round(random.gauss(mean_age, 9)), round(random.gauss(130, 18))
        smoker, pain = random.choice(["yes", "no"]), random.choice(pains)
        risk = (age - 60) / 8 + (pressure - 130) / 15 + (smoker == "yes") + 2 * (pain == "severe")
        measured = pressure if random.random() < 0.9 else "?"
        lines.append(f"{age},{measured},{smoker},{pain},{'ill' if random.gauss(risk, 1) > 0.5 else 'well'}")
    Path(file).write_text("\n".join(lines) + "\n")


random.seed(0)
Path("hospitals").mkdir(exist_ok=True)
write("hospitals/alder.csv", 400, 52, ["mild", "moderate", "severe"])
write("hospitals/birch.csv", 300, 63, ["mild", "moderate", "severe"])
write("hospitals/cedar.csv", 200, 57, ["mild", "moderate"])
write("new.csv", 200, 57, ["mild", "moderate", "severe"])
