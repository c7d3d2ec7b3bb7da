"""What your machine has, and how fast it computes. Open with ``marimo edit notebooks``."""

import marimo

__generated_with = "0.25.2"

app = marimo.App(width="medium", app_title="1 · Environment check")


@app.cell
def _():
    import time

    import altair as alt
    import marimo as mo
    import torch

    import manyhands
    from manyhands import Specification

    return Specification, alt, manyhands, mo, time, torch


@app.cell
def _(mo):
    mo.md("""
    # 1 · Environment check

    In this notebook, you check your machine before you experiment with it: what it has, how fast it computes, and what
    you can gain by distributing work. You also see that the same seed gives the same result.

    Some cells have settings. If you change one in Jupyter or Colab, run that cell and those below it again. marimo
    does this for you.
    """)


@app.cell
def _(mo):
    mo.md("""
    ## What your machine has

    `manyhands doctor` prints more, such as the processor and its memory, and also measures the precisions.
    """)


@app.cell
def _(manyhands, mo, torch):
    import platform

    import torch.distributed as dist

    facts = {
        "manyhands": manyhands.__version__,
        "python": platform.python_version(),
        "torch": torch.__version__,
        "system": platform.platform(terse=True),
        "threads": torch.get_num_threads(),
        "instructions": torch.backends.cpu.get_cpu_capability(),
        "cuda": torch.cuda.is_available(),
        "mps": torch.backends.mps.is_available(),
        "gloo": dist.is_available() and dist.is_gloo_available(),
        "nccl": dist.is_available() and dist.is_nccl_available(),
    }
    mo.ui.table([{"name": name, "value": str(value)} for name, value in facts.items()], selection=None, page_size=20)
    return (facts,)


@app.cell
def _(mo):
    mo.md("""
    Processes communicate with *Gloo* on CPUs and with *NCCL* on NVIDIA GPUs. These notebooks only need a CPU.

    ## How fast it computes

    The product of two n × n matrices takes 2 n³ operations. Small matrices are slow, because there is not enough work
    to keep the machine busy.
    """)


@app.cell
def _(alt, time, torch):
    def rate(n, repeats=3):
        """The speed of the fastest of several products, in GFLOP/s."""
        a, b = torch.randn(n, n), torch.randn(n, n)
        seconds = []
        for _ in range(repeats):
            start = time.perf_counter()
            for _ in range(max(1, 256 // n)):
                a @ b
            seconds.append((time.perf_counter() - start) / max(1, 256 // n))
        return 2 * n**3 / min(seconds) / 1e9

    rates = [{"n": n, "GFLOP/s": rate(n)} for n in (16, 32, 64, 128, 256, 512, 1024)]
    alt.Chart(alt.Data(values=rates), width=500, height=220).mark_line(point=True).encode(
        x=alt.X("n:Q").scale(type="log", base=2), y=alt.Y("GFLOP/s:Q")
    )
    return (rates,)


@app.cell
def _(mo, rates):
    best = max(row["GFLOP/s"] for row in rates)
    mo.md(f"""
    Your machine reaches about **{best:.0f} GFLOP/s**. Training LeNet-5 on one image takes roughly 2.5 million
    operations: one part for the forward pass, two for the backward pass. At this rate, you could train on
    {best * 1e9 / 2.5e6:,.0f} images per second. Real training is much slower. The left side of this chart shows why.

    **Try it:** Change the number of threads. Add a cell with `torch.set_num_threads(1)`, then run the cell above
    again. What changes on the left, and what on the right?
    """)


@app.cell
def _(mo):
    mo.md("""
    ## The same seed gives the same result

    A simulated run computes real gradients, but its time is computed and its random numbers come from the seed. So it
    gives the same bits on all machines of the same kind. Here is a tiny run, twice.
    """)


@app.cell
def _(mo):
    seed = mo.ui.slider(0, 5, value=0, label="seed of the first run")
    seed
    return (seed,)


@app.cell
def _(Specification, manyhands, seed):
    import tempfile

    def final_row(seed):
        specification = Specification(task="mnist-mini/logistic", workers=2, epochs=1, samples=1000, seed=seed)
        with tempfile.TemporaryDirectory() as folder:
            return manyhands.train(specification, out=folder, quiet=True).history[-1]

    first, second = final_row(seed.value), final_row(0)
    return first, second


@app.cell
def _(first, mo, second):
    same = first == second
    mo.md(f"""
    | | first run | second run, seed 0 |
    |---|---|---|
    | loss on the test set | {first["test_loss"]:.12f} | {second["test_loss"]:.12f} |
    | accuracy | {first["test_accuracy"]:.1%} | {second["test_accuracy"]:.1%} |
    | simulated seconds | {first["seconds"]:.9f} | {second["seconds"]:.9f} |

    {"**The same, to the last digit.**" if same else "**Another seed, another result**, but the same time."}

    **Try it:** Change the seed. Why do loss and accuracy change, but not the seconds?
    """)


@app.cell
def _(mo):
    mo.md("""
    ## Questions

    1. How many images of digits can your machine train on per second, at best? What limits it with small batches:
       arithmetic or overhead?
    2. A network with 1 Gbit/s moves 125 MB per second. LeNet-5 has 61,706 weights of 4 bytes. How long does it take to
       send one gradient? Compare this with the time to compute a gradient from 32 images.
    3. If eight machines like this one shared the work perfectly, how long would an epoch of 60,000 images take?

    Next: **2 · Train a baseline on CIFAR-10**.
    """)


if __name__ == "__main__":
    app.run()
