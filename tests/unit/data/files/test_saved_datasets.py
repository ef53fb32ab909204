"""A state.json of another program does not decide which files are read."""

import json

import pytest

from swarm.data.files.saved_datasets import keep_data_files


@pytest.mark.parametrize(("listed", "kept"), [([{"filename": "a.arrow"}], 1), (["a.arrow"], 3), ([{}], 3), (7, 3)])
def test_only_the_list_of_a_saved_data_set_counts(tmp_path, listed, kept):
    (tmp_path / "state.json").write_text(json.dumps({"_data_files": listed}))
    found = [(name, tmp_path / name) for name in ("a.arrow", "b.arrow", "state.json")]
    assert keep_data_files(found, "train") == found[:kept]
