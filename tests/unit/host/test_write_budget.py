"""All writes count against one budget."""

import torch

from swarm.checkpoint.tensor_file import write_tensors
from swarm.host.blobs import temporary_blob
from swarm.host.hardware.write_budget import ALL_WRITES, DailyAllowance
from swarm.host.spool import DiskSpool


def test_optional_writes_take_only_what_necessary_ones_leave():
    hour = 0
    allowance = DailyAllowance(300, burst_days=0.5, clock=lambda: 3600 * hour)
    optional = 0
    while (hour := hour + 1) <= 240:
        allowance.record(10)
        optional += 48 * allowance.spend(48)
    assert 10 * 60 <= optional <= 10 * 60 + 150


def test_states_downloads_and_temporary_files_are_counted(tmp_path, monkeypatch):
    counted = []
    monkeypatch.setattr(ALL_WRITES, "record", counted.append)
    write_tensors(tmp_path / "state", {"weights": torch.ones(100)}, {})
    DiskSpool(tmp_path).write("partial", bytes(30))
    temporary_blob(tmp_path, 50, [(0, memoryview(bytes(7)))])
    assert sum(counted) == (tmp_path / "state").stat().st_size + 37
