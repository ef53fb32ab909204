import datetime
import json

import datasets
import numpy
import pandas
import pytest

from swarm.api.launch import _peer_config
from swarm.api.rows import store_rows
from swarm.errors import ConfigError

ROWS = [{"prompt": "Grüße?", "completion": "a\nb"}, {"prompt": "2?", "completion": "\u2028"}]


def stored(rows, home):
    return [json.loads(line) for line in store_rows(rows, str(home)).read_bytes().splitlines()]


def test_equal_rows_give_one_file_from_any_container(tmp_path):
    containers = [ROWS, iter(ROWS), datasets.Dataset.from_list(ROWS), pandas.DataFrame(ROWS)]
    [path] = {store_rows(rows, str(tmp_path)) for rows in containers}
    assert stored(ROWS, tmp_path) == ROWS and list(path.parent.iterdir()) == [path]
    assert store_rows(ROWS[:1], str(tmp_path)) != path


def test_a_dataset_dict_and_eval_data_name_the_validation_rows(tmp_path):
    def files(data, **options):
        config = _peer_config([], {"new_swarm": True, "model": "a/b", "home": tmp_path, "data": data, **options})
        return config.data, config.eval_data

    first, second = (str(store_rows([row], str(tmp_path))) for row in ROWS)
    splits = datasets.DatasetDict(
        {
            name: datasets.Dataset.from_list(rows)
            for name, rows in (("train", ROWS[:1]), ("validation", ROWS[1:]), ("test", ROWS))
        }
    )
    assert files(splits) == files(ROWS[:1], eval_data=ROWS[1:]) == files(first, eval_data=second) == (first, second)
    assert files(splits, eval_data="other.jsonl") == (first, "other.jsonl")


def test_strings_and_values_of_other_libraries_become_json(tmp_path):
    row = {"day": datetime.date(2020, 1, 2), "ids": numpy.arange(2), "n": numpy.int64(3), "empty": float("nan")}
    assert stored(["a", row], tmp_path) == [{"text": "a"}, {"day": "2020-01-02", "ids": [0, 1], "n": 3, "empty": None}]


@pytest.mark.parametrize(
    ("rows", "message"),
    [
        ([], "no rows"),
        ({"test": ROWS}, 'needs a split "train"'),
        (7, "of type int"),
        (["a", 7], r"data\[1\] is of type int"),
        ([{"image": b"x"}], r"data\[0\] cannot be stored"),
    ],
)
def test_invalid_rows_are_refused_and_leave_no_file(tmp_path, rows, message):
    with pytest.raises(ConfigError, match=message):
        store_rows(rows, str(tmp_path))
    assert list((tmp_path / "rows").iterdir()) == []
