"""Scripts for papers, which read tables by the names of any release."""

import pytest
from unusual_programs import specify, task

import manyhands as mh
from manyhands.report.export import texts_of

pytestmark = pytest.mark.slow


def test_columns_and_labels_keep_their_names(tmp_path):
    runs = [specify(strategy=f"all-reduce:compression={name}") for name in ("none", "eden", "eden:4")]
    runs.append(specify(strategy="fedavg", rounds=1))
    study = mh.compare(runs, task=task(), target=0.4, out=tmp_path, jobs=1, quiet=True)
    frame = study.table().to_frame()
    assert {"rounds_to_target", "epochs_to_target"} <= set(frame)
    assert {"all-reduce · eden", "all-reduce · eden:4"} <= set(frame.index)
    assert "eden" in set(study.frame()["strategy.compression"])
    for name in ("all-reduce · eden", "all-reduce · eden:2"):
        assert list(study.table(rows=[name], labels={name: "EDEN"}).to_frame().index) == ["EDEN"]
    for name in ("all-reduce · eden", "all-reduce · eden:2"):
        assert study.figure("accuracy_by_epoch", tmp_path / "figure.svg", labels={name: "EDEN"}).exists()

    assert list(study.table(rows=["all-reduce · eden:2"]).to_frame().index) == ["all-reduce · eden:2"]
    assert "all-reduce · eden:2" in study.table(labels={"eden": "eden:2"}).to_frame().index
    texts = texts_of(study.contents, every=True)
    assert {name for name in texts if name.endswith("_bytes.csv") and "eden" in name} == {
        f"all_reduce_{name}_bytes.csv" for name in ("eden", "eden_4")
    }
    assert study.figure("all_reduce_eden_confusion_matrix", tmp_path / "eden.svg").exists()
