"""The site build fails on a broken link, and otherwise produces a searchable site."""

import pytest

import build_site

pytest.importorskip("zensical")


def build(tmp_path, link):
    (tmp_path / "docs").mkdir()
    (tmp_path / "README.md").write_text(f"# Home\n\n[More]({link})\n")
    (tmp_path / "docs/README.md").write_text("# Index\n\n## Use\n\n[Locks](locks.md)\n")
    (tmp_path / "docs/locks.md").write_text("# Locks\n\n## The `?acquire` semaphore\n")
    return build_site.build(tmp_path, tmp_path / "site")


def test_the_site_has_a_search_index(tmp_path):
    assert build(tmp_path, "docs/locks.md#the-acquire-semaphore") == 0
    assert "semaphore" in (tmp_path / "site/search.json").read_text()


@pytest.mark.parametrize("link", ["docs/missing.md", "docs/locks.md#missing"])
def test_a_broken_link_fails_the_build(link, tmp_path):
    assert build(tmp_path, link) != 0
    assert not (tmp_path / "site").exists()
