"""Two processes under torchrun train the model of the baseline together."""

import marimo

__generated_with = "0.25.2"

app = marimo.App(width="medium", app_title="3 · Train with torchrun")


@app.cell
def _():
    import subprocess
    import sys
    from inspect import cleandoc
    from pathlib import Path

    import marimo as mo

    import manyhands as mh

    return Path, cleandoc, mh, mo, subprocess, sys


@app.cell
def _(mo):
    mo.md("""
    # 3 · Train with torchrun

    In *data parallelism*, each worker has a copy of the model and a part of each batch. After the backward pass, an
    *all-reduce* gives every worker the mean of all gradients. So all take the same step, and their copies stay equal.
    PyTorch's `DistributedDataParallel` (DDP) works like this.

    Choose the same settings as in lesson 2.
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
def _(mo):
    mo.md("""
    ## Start two processes

    `torchrun` starts the same program several times. It tells each process its `RANK`, the `WORLD_SIZE`, and the
    address at which they meet. You could also type the command below into a terminal.

    On Windows, torchrun does not work. There, this lesson lets `manyhands train --workers 2` start the processes.
    """)


@app.cell
def _(course, mo, options, sys):
    arguments = ["-m", "manyhands", "train", "--workers=2", "--strategy=all-reduce", f"--out={course}/two"]
    arguments += [f"--{name.replace('_', '-')}={value}" for name, value in options.items()]
    launch = ["--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=2"]
    torchrun = [] if sys.platform == "win32" else ["-m", "torch.distributed.run", *launch]
    command = [sys.executable, *torchrun, *arguments]  # with this notebook's Python
    mo.md(f"`torchrun {' '.join(launch + arguments)}`")
    return (command,)


@app.cell
def _(mo):
    mo.md("""
    The next cell runs it, and prints nothing between its first lines and the result. Close other programs, because the
    time is measured.
    """)


@app.cell
def _(command, course, mh, subprocess):
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as job:
        for line in job.stdout:
            print(line, end="")
    assert job.returncode == 0, "the training has failed: read the lines above"
    run = mh.RunView.read(f"{course}/two")
    run
    return (run,)


@app.cell
def _(mo):
    mo.md("""
    The baseline had batches of 200 images. Here each worker has 100, so a step still has 200.

    ## Where the time goes

    The run records what each worker did in its first steps:
    """)


@app.cell
def _(mh, run):
    mh.Study.read(run.folder).figure("timeline")


@app.cell
def _(mo, run):
    mo.ui.table(
        [
            {
                "worker": node["rank"],
                "computing (s)": round(node["seconds"]["compute"], 2),
                "communicating (s)": round(node["seconds"]["exposed_communication"], 2),
                "waiting (s)": round(node["seconds"]["waiting"], 2),
                "MB sent": round(node["bytes_sent"] / 1e6, 1),
            }
            for node in run.ledger["nodes"]
        ],
        selection=None,
    )


@app.cell
def _(mo):
    mo.md("""
    ## Write the loop yourself

    So far, manyhands has run the loop. In your own, a `DistributedSampler` gives each process its part of the data, and
    `distribute` takes the place of DDP's wrapper. Each process also tests only its part. `run.log_classes` joins the
    predictions, and records the confusion matrix and the scores of each class.
    """)


@app.cell
def _(Path, cleandoc):
    script = Path("my_loop.py")
    loop = """
    import os

    import torch
    from torch import nn
    from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

    import manyhands as mh

    digits = mh.load_task("mnist-mini/mlp")  # only for its data
    train, test = (TensorDataset(part.inputs / 255, part.targets) for part in (digits.train, digits.test))
    model = nn.Sequential(nn.Flatten(), nn.Linear(784, 64), nn.ReLU(), nn.Linear(64, 10))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    workers, rank = int(os.environ["WORLD_SIZE"]), int(os.environ["RANK"])
    loader = DataLoader(train, 50, sampler=DistributedSampler(train, workers, rank))
    test_loader = DataLoader(test, 100, sampler=DistributedSampler(test, workers, rank, shuffle=False))
    run = mh.distribute(model, optimizer, "all-reduce", epochs=2, steps_per_epoch=len(loader), out="runs/my-loop")

    for epoch in range(2):
        loader.sampler.set_epoch(epoch)
        for images, labels in loader:
            optimizer.zero_grad()
            run.backward(nn.functional.cross_entropy(run.model(images), labels))  # averages the gradients
            optimizer.step()

        with run.averaged(), torch.no_grad():
            outputs, targets = zip(*((model(images), labels) for images, labels in test_loader))
            scores = run.log_classes(outputs, targets, total=len(test))
        if rank == 0:
            print(f"epoch {epoch + 1}: macro F1 {scores['macro']['f1']:.1%}")
    run.finish()
    """
    script.write_text(cleandoc(loop), encoding="utf-8")
    return (script,)


@app.cell
def _(mh, script, subprocess, sys):
    start = [sys.executable, "-m", "manyhands", "launch", "--hosts=1", "--per-host=2", str(script)]
    ended = subprocess.run(start, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    print(ended.stdout)
    assert ended.returncode == 0, "the script has failed: read the lines above"
    mh.Study.read("runs/my-loop").figure("confusion_matrix")


@app.cell
def _(mo):
    mo.md("""
    ## Questions and experiments

    1. The model has `run.record["model"]["parameters"]` weights of 4 bytes. How many bytes should a worker send in the
       whole run? Compare this with the table.
    2. Both processes are on one machine. How long would these bytes take at 1 Gbit/s, which is 125 MB per second?
    3. Why is the accuracy not exactly that of the baseline? Think of batch normalisation and of the order of the
       images.
    4. Try `--strategy=local-sgd:period=8` with another `--out`. What happens to the bytes and the accuracy?
    5. Remove `set_epoch` from your loop. Which batches does the second epoch get then?

    Next: **4 · Test and compare**.
    """)


if __name__ == "__main__":
    app.run()
