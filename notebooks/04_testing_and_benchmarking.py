"""Test the saved models, compare one process with two, and write a PDF."""

import marimo

__generated_with = "0.25.2"

app = marimo.App(width="medium", app_title="4 · Test and compare")


@app.cell
def _():
    import marimo as mo
    import torch

    import manyhands as mh

    return mh, mo, torch


@app.cell
def _(mo):
    mo.md("""
    # 4 · Test and compare

    In this lesson, you test the two saved models, find out what the second process has gained, and write a report.

    Choose the same settings as in lessons 2 and 3. If their runs are missing, as on a new machine in Colab, this lesson
    trains them first.
    """)


@app.cell
def _(mo):
    dataset = mo.ui.dropdown(["cifar10", "mnist-mini"], value="cifar10", label="dataset; mnist-mini needs no download")
    images = mo.ui.dropdown(["400", "5000", "50000"], value="5000", label="training images; only cifar10 has 50000")
    epochs = mo.ui.slider(1, 10, value=4, label="epochs", show_value=True)
    mo.hstack([dataset, images, epochs], justify="start", gap=2)
    return dataset, epochs, images


@app.cell
def _(dataset, epochs, images):
    course = f"runs/course/{dataset.value}-{images.value}-images-{epochs.value}-epochs"
    options = {
        "task": f"{dataset.value}/quicknet",
        "samples": int(images.value),
        "test_samples": int(images.value) // 5,
        "epochs": epochs.value,
        "cluster": "processes:threads=1",  # real processes with one core each, so that times are measured
        "device": "cpu",
    }
    return course, options


@app.cell
def _(course, mh, options):
    runs = {
        "one process": mh.train(mh.Specification(strategy="single", **options), out=f"{course}/one"),
        "two processes": mh.train(mh.Specification(strategy="all-reduce", **options), out=f"{course}/two"),
    }
    return (runs,)


@app.cell
def _(mo):
    mo.md("""
    ## Test the saved models

    Load each model, and count its correct answers in plain PyTorch. The result must be the one that its run has
    reported.
    """)


@app.cell
def _(mh, mo, options, runs, torch):
    task = mh.load_task(options["task"])
    inputs, targets = task.test.inputs[: options["test_samples"]], task.test.targets[: options["test_samples"]]

    @torch.no_grad()
    def accuracy(run):
        model = mh.load_model(run).module
        answers = torch.cat([model(task.prepare(batch)).argmax(1) for batch in inputs.split(200)])
        return int((answers == targets).sum()) / len(targets)

    tested = [
        {"run": name, "your test": accuracy(run), "reported": run.history[-1]["test_accuracy"]}
        for name, run in runs.items()
    ]
    mo.ui.table(tested, selection=None)


@app.cell
def _(mo):
    mo.md("""
    ## Compare

    The *speedup per epoch* is the time of one worker divided by that of both, for the same number of images. The
    *efficiency* is that speedup divided by the number of workers.
    """)


@app.cell
def _(mo, runs):
    alone, together = (run.history[-1]["seconds"] for run in runs.values())
    mo.md(f"""
    One process took {alone:.1f} s, and two took {together:.1f} s. The speedup per epoch is **{alone / together:.2f}**,
    and the efficiency is **{alone / together / 2:.0%}**.
    """)


@app.cell
def _(mo):
    mo.md("""
    Faster epochs help only if the model learns as much in each. So read the speedup together with the final accuracy:
    """)


@app.cell
def _(mh, runs):
    study = mh.Study.read(runs["one process"].parent)
    study
    return (study,)


@app.cell
def _(study):
    study.figure("per_class_accuracy", labels={"single": "one process", "all-reduce": "two processes"})


@app.cell
def _(mo):
    mo.md("""
    ## Hand in

    The PDF has the result, the curves, the throughput, the accuracy by class and the confusion matrices.
    """)


@app.cell
def _(mh, study):
    mh.write_report([study.folder], study.folder / "report.pdf", title="One process against two", author="Your name")


@app.cell
def _(mo):
    mo.md("""
    ## Questions and experiments

    1. Why is the efficiency not 100 %? Use the table of lesson 3. Does your machine have two real cores?
    2. An accuracy p on n test images has a standard error of √(p (1 − p) / n). Is one model really better?
    3. Delete both runs and train again. Which numbers stay the same, and which change?
    4. A colleague compares eight GPUs with one CPU core, and reports a speedup per epoch of 300. What do you ask?

    The other lessons simulate many workers, and you can take them in any order. **8 · Strategies** follows well.
    """)


if __name__ == "__main__":
    app.run()
