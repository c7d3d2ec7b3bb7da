"""How to test that a strategy is correct, and how to measure its speed."""

import marimo

__generated_with = "0.25.2"

app = marimo.App(width="medium", app_title="9 · Correctness and timing")


@app.cell
def _():
    import tempfile
    import time
    from itertools import count
    from pathlib import Path
    from statistics import median, quantiles

    import altair as alt
    import marimo as mo
    import torch
    from safetensors.torch import load_file

    from manyhands import RunView, Simulated, Specification, Task, dry_run, load_task, train
    from manyhands.strategies import AllReduce, FedAvg, FedProx, Gossip, LocalSGD, Single

    scratch, numbers = Path(tempfile.mkdtemp()), count()
    task = load_task("mnist-mini/logistic")
    return (
        AllReduce,
        FedAvg,
        FedProx,
        Gossip,
        LocalSGD,
        RunView,
        Simulated,
        Single,
        Specification,
        Task,
        alt,
        dry_run,
        load_file,
        median,
        mo,
        numbers,
        quantiles,
        scratch,
        task,
        time,
        torch,
        train,
    )


@app.cell
def _(mo):
    mo.md("""
    # 9 · Correctness and timing

    A distributed algorithm with a bug usually still learns, because SGD tolerates nearly everything. So a good
    accuracy does not prove that the algorithm is correct. In the first half of this notebook, you test cases with a
    known result. In the second half, you learn to measure time reliably.

    ## 1. Special cases

    With certain options, one method becomes another. Then both must give the same weights. Choose a pair:
    """)


@app.cell
def _(AllReduce, FedAvg, FedProx, Gossip, LocalSGD):
    pairs = {
        "local SGD, period 1 ≡ all-reduce": (LocalSGD(period=1), AllReduce()),
        "gossip, complete graph ≡ all-reduce": (Gossip(topology="complete", order="adapt-then-combine"), AllReduce()),
        "FedProx, μ = 0 ≡ FedAvg": (FedProx(mu=0), FedAvg()),
        "different methods: gossip on a ring, all-reduce": (Gossip(topology="ring"), AllReduce()),
    }
    return (pairs,)


@app.cell
def _(mo):
    pair = mo.ui.slider(1, 4, value=1, label="pair", show_value=True)
    pair
    return (pair,)


@app.cell
def _(RunView, Specification, load_file, numbers, scratch, task, train):
    def trained(strategy, workers=4, **more):
        """Train for a short time and return the run folder."""
        options = {"task": task.name, "workers": workers, "epochs": 1, "batch_size": 50} | more
        return train(
            Specification(strategy=strategy, **options), task=task, out=scratch / f"{next(numbers)}", quiet=True
        )

    def distance(one, other):
        """‖difference‖ / ‖weights‖ of two runs' models."""
        a, b = (load_file(folder / "model.safetensors") for folder in (one, other))
        gap = sum(float((a[name] - b[name]).square().sum()) for name in a) ** 0.5
        return gap / sum(float(b[name].square().sum()) for name in b) ** 0.5

    def accuracy(folder):
        return RunView.read(folder).history[-1]["test_accuracy"]

    return accuracy, distance, trained


@app.cell
def _(accuracy, distance, mo, pair, pairs, trained):
    chosen = list(pairs)[pair.value - 1]
    folders = [trained(strategy) for strategy in pairs[chosen]]
    apart = distance(*folders)
    mo.md(f"""
    | | {chosen} |
    |---|---|
    | accuracies | {accuracy(folders[0]):.1%} and {accuracy(folders[1]):.1%} |
    | relative distance of the weights | **{apart:.1e}** |

    Weights are float32, so sums in a different order differ by about 10⁻⁷. A much larger distance means a different
    algorithm, even if the accuracies agree, as in the last pair.
    """)


@app.cell
def _(mo):
    mo.md("""
    ## 2. A reference that you can read

    Five workers have 100 samples each and use batches of 100. The mean of their gradients is the gradient over all 500
    samples. So `all-reduce` must give the same result as this simple loop. The model starts with zeros, so both start
    with the same weights.
    """)


@app.cell
def _(AllReduce, Specification, Task, load_file, mo, numbers, scratch, task, torch, train):
    def zeros():
        module = torch.nn.Sequential(torch.nn.Flatten(), torch.nn.Linear(784, 10))
        for parameter in module.parameters():
            torch.nn.init.zeros_(parameter)
        return module

    images, digits = task.train.inputs[:500].float() / 255, task.train.targets[:500]
    module = zeros()
    for _ in range(5):
        torch.nn.functional.cross_entropy(module(images), digits).backward()
        with torch.no_grad():
            for parameter in module.parameters():
                parameter -= 0.1 * parameter.grad
                parameter.grad = None

    plan = Specification(strategy=AllReduce(), workers=5, batch_size=100, epochs=5, lr=0.1)
    small = Task(model=zeros, train=(images, digits), test=(images, digits))
    shared = load_file(train(plan, task=small, out=scratch / f"{next(numbers)}", quiet=True) / "model.safetensors")
    farthest = max(float((shared[name] - value).abs().max()) for name, value in module.state_dict().items())
    mo.md(f"Largest difference of a weight after five steps: **{farthest:.1e}**.")


@app.cell
def _(mo):
    mo.md("""
    ## 3. Measure time reliably

    If you time a single run, you measure cold caches, memory allocation and other programs. Instead:

    - Warm up first.
    - Repeat the measurement.
    - Alternate between the things that you compare.
    - Report the median and the quartiles.

    Here is the time of a training step for several batch sizes:
    """)


@app.cell
def _(median, quantiles, task, time, torch):
    model, loss = task.model(), torch.nn.CrossEntropyLoss()

    def step(batch):
        model.zero_grad()
        loss(model(task.prepare(task.train.inputs[:batch])), task.train.targets[:batch]).backward()

    def by_turns(batches, repeats=30):
        """Seconds per step for each batch size, measured in turns."""
        seconds = {batch: [] for batch in batches}
        for turn in range(repeats + 3):
            for batch in batches:
                begin = time.perf_counter()
                step(batch)
                if turn >= 3:  # the first turns are the warm-up
                    seconds[batch].append(time.perf_counter() - begin)
        return seconds

    timed = by_turns((16, 32, 64, 128, 256, 512))
    spread = []
    for batch, all_seconds in timed.items():
        low, _, high = quantiles(all_seconds, n=4)
        spread.append({"batch": batch, "ms": median(all_seconds) * 1e3, "low": low * 1e3, "high": high * 1e3})
    return (spread,)


@app.cell
def _(alt, spread):
    chart = alt.Chart(alt.Data(values=spread), width=500, height=220).encode(x="batch:Q")
    chart.mark_line(point=True).encode(y=alt.Y("ms:Q", title="ms per step: median, quartiles")) + chart.mark_rule(
        strokeWidth=3, opacity=0.4
    ).encode(y="low:Q", y2="high:Q")


@app.cell
def _(mo, spread):
    a, b = spread[0], spread[-1]
    slope = (b["ms"] - a["ms"]) / (b["batch"] - a["batch"])
    mo.md(f"""
    A straight line fits well: step = a + b · batch, with a = **{a["ms"] - slope * a["batch"]:.2f} ms** of overhead and
    b = **{slope * 1e3:.2f} µs** per sample. The simulation uses this model for its devices. `manyhands calibrate` fits
    it more carefully.

    ## 4. Predict the time

    `dry_run` runs a strategy's own code on tensors without values. It tells you how long the training takes, without
    training. It needs less than a second, even for a thousand workers.
    """)


@app.cell
def _(mo):
    bandwidth = mo.ui.dropdown(["100Mbit/s", "1Gbit/s", "10Gbit/s", "100Gbit/s"], value="1Gbit/s", label="network")
    bandwidth
    return (bandwidth,)


@app.cell
def _(AllReduce, Gossip, LocalSGD, Simulated, Single, Specification, bandwidth, dry_run):
    def seconds_of(strategy, workers):
        """Simulated seconds for one epoch."""
        specification = Specification(
            task="mnist-mini/lenet5",
            strategy=strategy,
            cluster=Simulated(bandwidth=bandwidth.value),
            workers=workers,
            epochs=1,
        )
        return dry_run(specification).seconds

    alone = seconds_of(Single(), 1)
    predicted = [
        {"strategy": strategy.name, "workers": size, "speedup": alone / seconds_of(strategy, size)}
        for strategy in (AllReduce(), Gossip(), LocalSGD(period=8))
        for size in (2, 4, 8, 16, 32)
    ]
    return (predicted,)


@app.cell
def _(alt, predicted):
    ideal = [{"workers": size, "speedup": size, "strategy": "ideal"} for size in (2, 4, 8, 16, 32)]
    alt.Chart(alt.Data(values=[*predicted, *ideal]), width=500, height=260).mark_line(point=True).encode(
        x=alt.X("workers:Q").scale(type="log", base=2),
        y=alt.Y("speedup:Q", title="speedup per epoch").scale(type="log", base=2),
        color="strategy:N",
        strokeDash=alt.condition("datum.strategy == 'ideal'", alt.value([4, 4]), alt.value([1, 0])),
    )


@app.cell
def _(mo):
    mo.md("""
    **Can you trust this?** `manyhands validate` checked such predictions against 600 real runs on emulated hosts. The
    page *Prediction accuracy* in the documentation shows the errors, and where the model fails.

    ## Questions and experiments

    1. Choose the pair *gossip, complete graph* and change the number of workers in `trained` to 8. Is the distance
       still only a rounding error?
    2. Add your own pair. Which method equals `FedAvg` with all clients and one full-batch step? (See the
       strategies' pages in the documentation.)
    3. Measure the steps above with `repeats=3` and without warm-up. How wrong are a and b?
    4. On which network do all three strategies reach 80 % efficiency with 32 workers? What limits them then?
    5. A colleague reports: "My method is 12 % faster, median of five runs." What do you ask?
    """)


if __name__ == "__main__":
    app.run()
