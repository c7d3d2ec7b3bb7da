"""Many workers train together: in simulation, and on real processes."""

import marimo

__generated_with = "0.25.2"

app = marimo.App(width="medium", app_title="8 · Strategies")


@app.cell
def _():
    import tempfile
    from itertools import count
    from pathlib import Path

    import altair as alt
    import marimo as mo

    from manyhands import Processes, RunView, Simulated, Specification, load_task, train
    from manyhands.strategies import AllReduce, Gossip, LocalSGD, ParameterServer, Single

    scratch, numbers = Path(tempfile.mkdtemp()), count()
    return (
        AllReduce,
        Gossip,
        LocalSGD,
        ParameterServer,
        Processes,
        RunView,
        Simulated,
        Single,
        Specification,
        alt,
        load_task,
        mo,
        numbers,
        scratch,
        train,
    )


@app.cell
def _(mo):
    mo.md("""
    # 8 · Strategies

    Each of several workers has a part of the samples, and together they must agree on the weights. The *strategy*
    defines how they do this. Choose the number of workers and the network, and compare five strategies under the same
    conditions.
    """)


@app.cell
def _(mo):
    workers = mo.ui.slider(2, 16, step=2, value=8, label="workers", show_value=True)
    network = mo.ui.dropdown(["100Mbit/s", "1Gbit/s", "25Gbit/s"], value="1Gbit/s", label="network")
    straggler = mo.ui.checkbox(label="worker 0 takes four times as long")
    mo.hstack([workers, network, straggler], justify="start", gap=2)
    return network, straggler, workers


@app.cell
def _(
    AllReduce,
    Gossip,
    LocalSGD,
    ParameterServer,
    RunView,
    Simulated,
    Single,
    Specification,
    load_task,
    network,
    numbers,
    scratch,
    straggler,
    train,
    workers,
):
    task = load_task("mnist-mini/logistic")

    def simulated(strategy, size):
        slow = ("0:4",) if straggler.value and size > 1 else ()
        specification = Specification(
            task=task.name,
            strategy=strategy,
            cluster=Simulated(bandwidth=network.value, slow=slow),
            workers=size,
            batch_size=32,
            epochs=2,
            evaluate_early=False,
        )
        return RunView.read(train(specification, task=task, out=scratch / f"{next(numbers)}", quiet=True))

    strategies = (AllReduce(), ParameterServer(), Gossip(), LocalSGD(period=8))
    runs = {"single": simulated(Single(), 1)} | {one.name: simulated(one, workers.value) for one in strategies}
    return runs, simulated, task


@app.cell
def _(alt, mo, runs):
    points = [
        {"strategy": name, "epoch": row["epoch"], "seconds": row["seconds"], "accuracy": row["test_accuracy"]}
        for name, run in runs.items()
        for row in run.history
    ]
    by_epoch, by_second = (
        alt.Chart(alt.Data(values=points), width=300, height=240)
        .mark_line(point=True)
        .encode(x=f"{along}:Q", y=alt.Y("accuracy:Q", axis=alt.Axis(format="%")), color="strategy:N")
        for along in ("epoch", "seconds")
    )
    mo.hstack([by_epoch, by_second], justify="start")


@app.cell
def _(mo):
    mo.md("""
    The left chart compares the strategies after the same amount of data, the right chart after the same time. A
    strategy can be worse on the left and better on the right. On the left, `all-reduce` and `parameter-server` share
    one line, because they take the same steps.

    ## Where the time goes

    Each run records how its nodes spend their time: computing, communication that a step waits for, and waiting for
    other nodes.
    """)


@app.cell
def _(alt, runs):
    shares = [
        {"strategy": name, "of": kind.replace("_", " "), "seconds": node["seconds"][kind] / run.workers}
        for name, run in runs.items()
        for node in run.ledger["nodes"]
        if node["role"] == "worker"
        for kind in ("compute", "exposed_communication", "waiting")
    ]
    alt.Chart(alt.Data(values=shares), width=560, height=150).mark_bar().encode(
        y=alt.Y("strategy:N", title=None, sort=list(runs)),
        x=alt.X("sum(seconds):Q", title="mean seconds per worker"),
        color=alt.Color("of:N", title=None),
    )


@app.cell
def _(mo):
    mo.md("This chart from the report shows the first steps of `parameter-server`:")


@app.cell
def _(runs):
    from manyhands import Study

    Study.read(runs["parameter-server"].folder).figure("timeline")


@app.cell
def _(mo, runs):
    rows = []
    for name, run in runs.items():
        last, sent = run.history[-1], [node["bytes_sent"] for node in run.ledger["nodes"] if node["role"] == "worker"]
        speedup = runs["single"].history[-1]["seconds"] / last["seconds"]
        rows.append(
            {
                "strategy": name,
                "accuracy": f"{last['test_accuracy']:.1%}",
                "seconds": round(last["seconds"], 3),
                "speedup per epoch": round(speedup, 2),
                "efficiency": f"{speedup / run.workers:.0%}",
                "kB sent per worker": round(sum(sent) / len(sent) / 1e3),
            }
        )
    mo.ui.table(rows, selection=None)


@app.cell
def _(mo):
    mo.md("""
    ## The strategy is the same on real processes

    With `Processes()` instead of `Simulated()`, two real processes communicate over sockets. The time is
    measured, but the weights are the same as in the simulation, up to rounding. This takes several seconds, because
    each process starts Python and PyTorch.
    """)


@app.cell
def _(Gossip, Processes, RunView, Simulated, Specification, numbers, scratch, task, train):
    from safetensors.torch import load_file

    def two(cluster):
        specification = Specification(
            task=task.name, strategy=Gossip(), cluster=cluster, workers=2, epochs=1, evaluate_early=False
        )
        return RunView.read(train(specification, out=scratch / f"{next(numbers)}", quiet=True))

    real, model = two(Processes(threads=1)), two(Simulated())
    theirs, ours = (load_file(run.folder / "model.safetensors") for run in (real, model))
    difference = max(float((theirs[name] - ours[name]).abs().max()) for name in theirs)
    return difference, model, real


@app.cell
def _(difference, mo, model, real):
    mo.md(f"""
    | | processes | simulated |
    |---|---|---|
    | accuracy | {real.history[-1]["test_accuracy"]:.1%} | {model.history[-1]["test_accuracy"]:.1%} |
    | seconds | {real.history[-1]["seconds"]:.3f}, measured | {model.history[-1]["seconds"]:.3f}, simulated |
    | bytes sent by worker 0 | {real.ledger["nodes"][0]["bytes_sent"]:,} | {model.ledger["nodes"][0]["bytes_sent"]:,} |

    The largest difference between two weights is **{difference:.1e}**. Do not compare the seconds: the simulation uses
    a nominal device, not your machine. `manyhands calibrate` measures your machine.
    """)


@app.cell
def _(mo):
    mo.md("""
    ## Questions and experiments

    1. Set 16 workers. The accuracy falls for all strategies except `single`. Why? (How many steps does each take per
       epoch?) What could you do about it?
    2. On which network does `all-reduce` with 4 workers become faster than one worker? And `parameter-server`?
    3. Switch on the slow worker. Which strategy loses the least time? Does this make it a good strategy?
    4. `LocalSGD(period=8)` sends an eighth of the data. Change the period in the code to 1 and to 64. With 1, it must
       agree with all-reduce. Does it?
    5. Calculate the bytes in the table from the number of weights (7,850), steps and workers. For which strategies do
       they depend on the number of workers?

    Next: **9 · Correctness and timing**.
    """)


if __name__ == "__main__":
    app.run()
