"""One GPT, ten ways to split it among workers: pipelines, tensor parallelism, ZeRO, and a mesh of all three."""

import marimo

__generated_with = "0.25.2"

app = marimo.App(width="medium", app_title="6 · Large models")


@app.cell
def _():
    import tempfile
    from pathlib import Path

    import altair as alt
    import marimo as mo
    from safetensors.torch import load_file

    from manyhands import RunView, Specification, Study, dry_run, load_task, train

    scratch = Path(tempfile.mkdtemp())
    return RunView, Specification, Study, alt, dry_run, load_file, load_task, mo, scratch, train


@app.cell
def _(mo):
    mo.md("""
    # 6 · Large models

    If a model does not fit into one device, several workers must hold it together. Here you train one small GPT, which
    learns to add, in ten ways:

    - `all-reduce`: every worker has the whole model.
    - `zero`: each worker keeps only its share of the optimizer's state (stage 1), also of the gradients (2), and also
      of the weights (3).
    - `pipeline`: each worker has some of the layers. Four schedules decide who computes when.
    - `tensor-parallel`: the workers split each layer.
    - a *mesh* of eight workers: two copies of the model, each cut into two stages, and each stage shared by two
      workers.
    """)


@app.cell
def _(RunView, Specification, load_task, scratch, train):
    task = load_task("addition/gpt:width=64")
    steps = 2
    ways = {
        "one worker": ("single", 1),
        "all-reduce": ("all-reduce", 4),
        "ZeRO 1": ("zero:stage=1", 4),
        "ZeRO 2": ("zero:stage=2", 4),
        "ZeRO 3": ("zero:stage=3", 4),
        "GPipe": ("pipeline:schedule=gpipe", 4),
        "1F1B": ("pipeline:schedule=1f1b", 4),
        "interleaved": ("pipeline:schedule=interleaved", 4),
        "zero-bubble": ("pipeline:schedule=zero-bubble", 4),
        "tensor": ("tensor-parallel", 4),
        "mesh 2×2×2": ("all-reduce", 8),
    }

    def specify(way, network="1Gbit/s"):
        """In each step, the workers together see all 64 samples, so a step is an epoch."""
        strategy, workers = ways[way]
        return Specification(
            task=task.name,
            strategy=strategy,
            mesh="data=2,pipeline=2,tensor=2" if workers == 8 else None,
            network=network,
            workers=workers,
            batch_size=64 // workers,
            samples=64,
            test_samples=100,
            epochs=steps,
            evaluate_every=steps,
            lr=0.1,
        )

    runs = {
        way: RunView.read(train(specify(way), out=scratch / str(place), quiet=True)) for place, way in enumerate(ways)
    }
    return runs, specify, steps


@app.cell
def _(load_file, mo, runs, steps):
    models = {way: load_file(run.folder / "model.safetensors") for way, run in runs.items()}
    alone, rows = models["one worker"], []
    for way, run in runs.items():
        apart = sum(float((models[way][name] - weights).square().sum()) for name, weights in alone.items()) ** 0.5
        size = sum(float(weights.square().sum()) for weights in alone.values()) ** 0.5
        nodes = run.ledger["nodes"]
        rows.append(
            {
                "": way,
                "distance from one worker": f"{apart / size:.0e}",
                "ms per step": round(run.ledger["seconds"] / steps * 1e3, 1),
                "kB sent per worker and step": round(
                    sum(node["bytes_sent"] for node in nodes) / len(nodes) / steps / 1e3
                ),
                "MB of memory": round(max(sum(node["memory"].values()) for node in nodes) / 1e6, 2),
            }
        )
    mo.vstack([mo.md("## All learn the same"), mo.ui.table(rows, selection=None)])
    return (rows,)


@app.cell
def _(mo, rows):
    farthest = max(float(row["distance from one worker"]) for row in rows)
    mo.md(f"""
    The weights agree up to rounding: the largest relative distance is **{farthest:.0e}**. So the ways to split a model
    do not differ in what it learns, only in time, traffic and memory.

    ## What the memory is for

    The bars show the worker that needs the most.
    """)


@app.cell
def _(alt, runs):
    purposes = ["weights", "gradients", "optimizer", "activations"]
    held = [
        {"way": way, "for": purpose, "MB": most["memory"].get(purpose, 0) / 1e6, "order": place}
        for way, run in runs.items()
        for most in [max(run.ledger["nodes"], key=lambda node: sum(node["memory"].values()))]
        for place, purpose in enumerate(purposes)
    ]
    alt.Chart(alt.Data(values=held), width=520, height=260).mark_bar().encode(
        y=alt.Y("way:N", title=None, sort=list(runs)),
        x="MB:Q",
        color=alt.Color("for:N", title=None, sort=purposes),
        order="order:Q",
    )


@app.cell
def _(mo):
    mo.md("## Who computes when")


@app.cell
def _(mo):
    watched = mo.ui.dropdown(
        [
            "all-reduce",
            "ZeRO 1",
            "ZeRO 2",
            "ZeRO 3",
            "GPipe",
            "1F1B",
            "interleaved",
            "zero-bubble",
            "tensor",
            "mesh 2×2×2",
        ],
        value="1F1B",
        label="show one step of",
    )
    watched
    return (watched,)


@app.cell
def _(Study, runs, watched):
    Study.read(runs[watched.value].folder).figure("timeline")


@app.cell
def _(mo):
    mo.md("""
    ## The best way depends on the network

    `dry_run` predicts the time of a step without training:
    """)


@app.cell
def _(alt, dry_run, runs, specify, steps):
    networks = ["100Mbit/s", "1Gbit/s", "10Gbit/s", "100Gbit/s"]
    chosen = [way for way in runs if way in ("one worker", "all-reduce", "ZeRO 3", "1F1B", "tensor", "mesh 2×2×2")]
    times = [
        {"way": way, "network": network, "ms per step": dry_run(specify(way, network)).seconds / steps * 1e3}
        for way in chosen
        for network in networks
    ]
    alt.Chart(alt.Data(values=times), width=520, height=260).mark_line(point=True).encode(
        x=alt.X("network:N", sort=networks, axis=alt.Axis(labelAngle=0)),
        y=alt.Y("ms per step:Q").scale(type="log"),
        color=alt.Color("way:N", title=None, sort=chosen),
    )


@app.cell
def _(mo):
    mo.md("""
    ## Questions and experiments

    1. Which ways need the least memory for the weights, and which for the activations? Why do they differ?
    2. Compare the timelines of *GPipe* and *1F1B*. Which worker remembers fewer micro-batches, and when?
    3. Why does *tensor* gain so much from a fast network, and the pipelines so little?
    4. Change `width=64` to `width=256`. Which ways now send more, and which do not depend on the number of weights?
    5. Train the mesh with `local-sgd` instead of `all-reduce`. Are the weights still the same? Why not?

    *Large models* and *Pipeline schedules* in the documentation explain more.
    """)


if __name__ == "__main__":
    app.run()
