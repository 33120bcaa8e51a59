"""Under the unit, an agent always starts in the directory with its latest state."""

import random
import shutil

import pytest

from pyconsul.agent.default_data_dir import must_stay, record_choice


def start(default, configured):
    """Return the chosen directory, and the number of starts that it has seen."""
    chosen = default if must_stay(str(default), str(configured)) else configured
    chosen.mkdir(exist_ok=True)
    with (chosen / "node-id").open("a") as file:
        file.write("x")
    record_choice(str(default), str(chosen))
    return chosen, len((chosen / "node-id").read_text())


@pytest.mark.parametrize("seed", range(12))
def test_upgrades_moves_and_copies_keep_the_state(tmp_path, seed):
    rng = random.Random(seed)
    current = default = tmp_path / "default"
    configured = tmp_path / rng.choice(["default", "missing", "outdated"])
    for name, text in (("default", ""), ("outdated", "x" * 100)):
        (tmp_path / name).mkdir()
        (tmp_path / name / "node-id").write_text(text)
    for count in range(1, 7):
        assert start(default, configured) == (current, count)
        target = tmp_path / rng.choice(["default", "a", "b"])
        if target != current:
            shutil.rmtree(target, ignore_errors=True)
            rng.choice([shutil.move, shutil.copytree])(current, target)
            current = configured = target


def test_a_new_agent_uses_its_configured_directory(tmp_path):
    (tmp_path / "default/lost+found").mkdir(parents=True)
    assert not must_stay(str(tmp_path / "default"), str(tmp_path / "disk"))


def test_a_missing_disk_does_not_revive_the_original_of_a_copy(tmp_path):
    default, disk = tmp_path / "default", tmp_path / "disk"
    start(default, default)
    start(default, shutil.copytree(default, disk))
    shutil.rmtree(disk)
    assert not must_stay(str(default), str(disk))
